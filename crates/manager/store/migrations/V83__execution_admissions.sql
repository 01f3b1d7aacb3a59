-- The part of a request that the admission needs again when the execution leaves the queue or is resumed. An execution
-- without a row has no requesters, and ignores its deployment's dependents until it is about to remove instances.
CREATE TABLE execution_admissions (
    execution_id        uuid PRIMARY KEY REFERENCES executions (id) ON DELETE CASCADE,
    respects_dependents boolean NOT NULL,
    -- The execution whose operation has requested this one, followed by the requesters of that execution.
    requesters          uuid[] NOT NULL
);
