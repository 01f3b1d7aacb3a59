-- The directories of deployments. Snapshots hold them as files, and dump only the schema `public`.
CREATE SCHEMA directories;

CREATE TABLE directories.state (
    -- Increases with each garbage collection.
    epoch           bigint NOT NULL DEFAULT 0,
    collected_at    timestamptz NOT NULL DEFAULT now(),
    -- True until all nodes are in `upgraded_nodes`. Release 3 keeps the directories in the Raft manifest.
    is_mirrored     boolean NOT NULL DEFAULT true,
    upgraded_nodes  text[] NOT NULL DEFAULT '{}'
);
INSERT INTO directories.state DEFAULT VALUES;

CREATE TABLE directories.heads (
    deployment      bigint PRIMARY KEY,
    tenant          text NOT NULL,
    id              text NOT NULL,
    tree            jsonb NOT NULL DEFAULT 'null',
    version         bigint NOT NULL DEFAULT 0,
    -- Every commit is a compare-and-set on this counter.
    revision        bigint NOT NULL DEFAULT 0,
    -- The ID of the last commit of each node's checkout.
    last_commits    jsonb NOT NULL DEFAULT '{}',
    -- The node, and the execution with its owner epoch, that received the last lease.
    holder          text,
    holder_claim    text,
    -- Increases when the holder changes.
    generation      bigint NOT NULL DEFAULT 0,
    -- The tree that the manifest held at the last exchange with it.
    mirrored        jsonb NOT NULL DEFAULT 'null',
    is_migrated     boolean NOT NULL DEFAULT false
);
CREATE INDEX ON directories.heads (tenant, id);

CREATE TABLE directories.versions (
    -- The numbers are above those of the manifest, which may hold earlier versions of the same paths.
    version         bigint PRIMARY KEY GENERATED ALWAYS AS IDENTITY (START WITH 1000000000001),
    deployment      bigint NOT NULL REFERENCES directories.heads ON DELETE CASCADE,
    tree            jsonb NOT NULL,
    is_checkpoint   boolean NOT NULL,
    created_at      timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX ON directories.versions (deployment, version);

-- An object is either in its row, or in a pack of the file store.
CREATE TABLE directories.objects (
    hash            bytea PRIMARY KEY,
    -- The last epoch in which a writer stored or reused the object.
    epoch           bigint NOT NULL,
    content         bytea,
    pack            text,
    start           integer NOT NULL,
    length          integer NOT NULL,
    CHECK ((content IS NULL) <> (pack IS NULL))
);
CREATE INDEX ON directories.objects (pack) WHERE pack IS NOT NULL;

-- A lease lasts from before an attempt's first process until its files are stored. It can outlive its execution.
CREATE TABLE directories.leases (
    -- An operation's lease has the token of its remote task.
    token_hash      text PRIMARY KEY,
    deployment      bigint NOT NULL REFERENCES directories.heads ON DELETE CASCADE,
    execution_id    uuid NOT NULL,
    node            text NOT NULL,
    -- If set, the attempt belongs to its execution only during this owner epoch.
    owner_epoch     bigint,
    renewals        bigint NOT NULL DEFAULT 0
);
CREATE INDEX ON directories.leases (deployment);

CREATE FUNCTION directories.end_lease() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM directories.leases WHERE token_hash = NEW.token_hash;
    RETURN NULL;
END $$;
CREATE TRIGGER end_lease AFTER UPDATE OF reply ON remote_tasks
    FOR EACH ROW EXECUTE FUNCTION directories.end_lease();

-- Withdrawing a task revokes its lease, also if a manager of release 3 does it. The attempts of an execution that has
-- ended or was resumed keep theirs, because they may still be storing their files.
CREATE FUNCTION directories.revoke_lease() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM directories.leases l USING executions e
    WHERE l.token_hash = OLD.token_hash AND l.owner_epoch IS NULL
        AND e.id = l.execution_id AND e.status NOT IN ('terminated', 'failed', 'cancelled');
    RETURN NULL;
END $$;
CREATE TRIGGER revoke_lease AFTER DELETE ON remote_tasks FOR EACH ROW EXECUTE FUNCTION directories.revoke_lease();

-- The directories begin and end with their deployment. The trigger is deferred, because a snapshot restore deletes and
-- inserts the same deployments in one transaction.
CREATE FUNCTION directories.follow_deployment() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    changed bigint := coalesce(NEW.row_id, OLD.row_id);
BEGIN
    DELETE FROM directories.heads h WHERE h.deployment = changed AND NOT EXISTS (
        SELECT FROM deployments d WHERE d.row_id = changed AND d.tenant_name = h.tenant AND d.id = h.id);
    INSERT INTO directories.heads (deployment, tenant, id)
        SELECT row_id, tenant_name, id FROM deployments WHERE row_id = changed ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER directories AFTER INSERT OR DELETE ON deployments DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION directories.follow_deployment();
INSERT INTO directories.heads (deployment, tenant, id) SELECT row_id, tenant_name, id FROM deployments;
