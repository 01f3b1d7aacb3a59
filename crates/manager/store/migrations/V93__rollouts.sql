-- A group with a limit starts its executions strictly in order, and pauses when that many of them have failed.
ALTER TABLE execution_groups
    ADD COLUMN max_failures integer,
    -- The concurrency from before such a pause. It has no meaning unless the concurrency is 0.
    ADD COLUMN paused_concurrency integer,
    -- The group that undoes this one's updates. It may have been deleted.
    ADD COLUMN reverted_by uuid;

-- A user has let the group continue despite this execution's failure.
ALTER TABLE execution_admissions ADD COLUMN is_failure_accepted boolean NOT NULL DEFAULT false;

-- Members without a position come first, in the order of their IDs.
ALTER TABLE deployment_group_members ADD COLUMN position bigint;
