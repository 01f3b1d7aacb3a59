-- An operation that runs in a management worker is a remote task with a lease. The worker increments this counter to
-- renew it. Other tasks have NULL.
ALTER TABLE remote_tasks ADD COLUMN renewals bigint;

DROP INDEX remote_tasks_open;
CREATE INDEX remote_tasks_open ON remote_tasks (worker) WHERE reply IS NULL AND renewals IS NULL;

-- No other manager waits for the start of such an operation.
DROP TRIGGER news ON remote_tasks;
CREATE TRIGGER news AFTER UPDATE OF worker, is_cancelled, reply ON remote_tasks
    FOR EACH ROW EXECUTE FUNCTION announce_remote_task();
CREATE TRIGGER offers AFTER INSERT ON remote_tasks
    FOR EACH ROW WHEN (NEW.renewals IS NULL) EXECUTE FUNCTION announce_remote_task();
