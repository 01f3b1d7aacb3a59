ALTER TABLE agents
    -- The process that holds the agent's session. It counts only while its incarnation equals `life`, because managers
    -- of version 0.4 change `life` alone.
    ADD COLUMN session jsonb,
    -- The last check of the agent's broker connection, and the last successful one.
    ADD COLUMN broker_checked_at timestamptz,
    ADD COLUMN broker_seen_at timestamptz,
    -- The last refused heartbeat. `duplicate_host` is null if its sender only waits for the session to expire.
    ADD COLUMN refused_at timestamptz,
    ADD COLUMN duplicate_host text;

ALTER TABLE remote_tasks
    -- An agent has claimed the task, and no attempt follows it at present.
    ADD COLUMN is_unknown boolean NOT NULL DEFAULT false,
    -- The operation that follows the task in place of the one that offered it.
    ADD COLUMN adopted_by uuid,
    -- A resume has undone the task's work, so its result must not be used.
    ADD COLUMN is_superseded boolean NOT NULL DEFAULT false;
CREATE INDEX remote_tasks_adopted ON remote_tasks (adopted_by) WHERE adopted_by IS NOT NULL;
CREATE INDEX remote_tasks_unknown ON remote_tasks (execution_id) WHERE is_unknown;
