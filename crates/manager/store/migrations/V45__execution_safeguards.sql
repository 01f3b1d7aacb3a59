-- The secret values that an execution has read, so that any manager can mask them in its log. A row is deleted soon
-- after the execution has ended.
CREATE TABLE execution_secrets (
    execution_id    uuid NOT NULL REFERENCES executions (id) ON DELETE CASCADE,
    digest          text NOT NULL,      -- keyed with the cluster's key
    sealed          bytea NOT NULL,
    PRIMARY KEY (execution_id, digest)
);

-- How many owners in a row an execution has lost without making progress.
CREATE TABLE execution_takeovers (
    execution_id    uuid PRIMARY KEY REFERENCES executions (id) ON DELETE CASCADE,
    count           integer NOT NULL,
    progress        bigint NOT NULL,    -- the number of succeeded operations at the last takeover
    at              timestamptz NOT NULL
);
