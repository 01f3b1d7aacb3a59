-- Locks a resource ID until the transaction ends. Another insert of the key waits for this transaction, even though the
-- row is deleted again. Advisory locks would fill the server's lock table when one request creates thousands of objects.
CREATE FUNCTION requests.lock_id(kind text, id text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    locked bigint := hashtextextended(kind || '/' || id, 0);
BEGIN
    INSERT INTO requests.id_locks VALUES (locked);
    DELETE FROM requests.id_locks WHERE key = locked;
END $$;

-- Tells the managers that a background job has new work. The argument names a kind in `pending_work.rs`.
CREATE FUNCTION announce_work() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_notify('conclave_work', TG_ARGV[0]);
    RETURN NULL;
END $$;

CREATE TRIGGER announce_work AFTER INSERT OR UPDATE OF groups ON deployments
    FOR EACH ROW WHEN (NEW.groups @? '$.*.policies.*') EXECUTE FUNCTION announce_work('policies');
CREATE TRIGGER announce_work AFTER INSERT OR UPDATE ON execution_schedules
    FOR EACH ROW EXECUTE FUNCTION announce_work('schedules');
CREATE TRIGGER announce_work AFTER INSERT ON plugins_updates
    FOR EACH ROW EXECUTE FUNCTION announce_work('plugin_updates');
CREATE TRIGGER announce_work AFTER INSERT OR UPDATE ON plugin_states
    FOR EACH ROW WHEN (NEW.state = 'pending-install') EXECUTE FUNCTION announce_work('plugin_installations');
CREATE TRIGGER announce_work AFTER INSERT ON log_bundles
    FOR EACH ROW EXECUTE FUNCTION announce_work('log_bundles');
CREATE TRIGGER announce_work AFTER INSERT OR UPDATE OF state ON health.webhook_deliveries
    FOR EACH ROW WHEN (NEW.state = 'pending') EXECUTE FUNCTION announce_work('webhooks');

-- Each component looks up its dependency by both columns. A hash index accepts names of any length.
CREATE INDEX inter_deployment_dependencies_id ON inter_deployment_dependencies ((id::text));
CREATE INDEX inter_deployment_dependencies_creator ON inter_deployment_dependencies USING hash (dependency_creator);
