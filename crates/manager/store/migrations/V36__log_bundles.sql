-- The logs of all nodes at one time. Like snapshots, they refer to nothing that a snapshot replaces.
CREATE TABLE log_bundles (
    id              text PRIMARY KEY,
    tenant_name     text NOT NULL,
    created_by      text NOT NULL,
    created_at      timestamptz NOT NULL DEFAULT now(),
    status          text NOT NULL DEFAULT 'creating',   -- creating, created, failed
    error           text NOT NULL DEFAULT '',
    execution_id    uuid NOT NULL UNIQUE
);

CREATE TABLE log_bundle_parts (
    execution_id    uuid NOT NULL REFERENCES log_bundles (execution_id) ON DELETE CASCADE,
    node            text NOT NULL,
    archive         bytea,                              -- a zip, once the node has given it
    PRIMARY KEY (execution_id, node)
);

CREATE VIEW api_log_bundles AS
SELECT b.*, to_jsonb(b) || jsonb_build_object('created_at', api_time(b.created_at), 'visibility', 'global',
    'resource_availability', 'global', 'private_resource', false) AS object
FROM log_bundles b;
