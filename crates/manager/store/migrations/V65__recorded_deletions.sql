-- The content hash of the uploaded archive. The leader fills it in for the rows of earlier releases.
ALTER TABLE blueprints ADD COLUMN archive_digest text;

-- A node deletes its copy of a working directory only if the deletion is recorded here. Triggers write the rows, so
-- that the deletions of release 4 and of snapshot restores are recorded too.
CREATE TABLE directories.deletions (
    tenant      text NOT NULL,
    id          text NOT NULL,
    deployment  bigint NOT NULL,
    -- The epoch of the garbage collection, by which the row expires.
    epoch       bigint NOT NULL
);
CREATE INDEX ON directories.deletions (tenant, id);

CREATE FUNCTION directories.record_deletion() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO directories.deletions SELECT OLD.tenant, OLD.id, OLD.deployment, epoch FROM directories.state;
    RETURN NULL;
END $$;
CREATE TRIGGER record_deletion AFTER DELETE ON directories.heads
    FOR EACH ROW EXECUTE FUNCTION directories.record_deletion();

-- A tenant has one directory for the operations that belong to no deployment.
CREATE FUNCTION directories.record_tenant_deletion() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO directories.deletions SELECT OLD.name, '__system__', 0, epoch FROM directories.state;
    RETURN NULL;
END $$;
CREATE TRIGGER record_deletion AFTER DELETE ON tenants
    FOR EACH ROW EXECUTE FUNCTION directories.record_tenant_deletion();
