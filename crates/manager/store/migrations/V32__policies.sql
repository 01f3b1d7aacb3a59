-- When policies have last started a workflow for something of a deployment: of two managers that notice the same, one does.
CREATE TABLE policy_firings (
    deployment_row_id   bigint NOT NULL REFERENCES deployments (row_id) ON DELETE CASCADE,
    subject             text NOT NULL,
    fired_at            timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (deployment_row_id, subject)
);

CREATE INDEX deployments_watched ON deployments (row_id) WHERE groups @? '$.*.policies.*';

-- The few lines that people look for among millions.
CREATE INDEX events_alarming ON events (level, reported_timestamp, storage_id) WHERE level NOT IN ('info', 'debug');
