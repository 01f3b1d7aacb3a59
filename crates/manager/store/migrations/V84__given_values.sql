-- What users have given to a deployment, apart from what its blueprint derives from that. A deployment from an earlier
-- release or from Cloudify has no row.
CREATE TABLE given_values (
    deployment_row_id bigint PRIMARY KEY REFERENCES deployments ON DELETE CASCADE,
    inputs            jsonb NOT NULL DEFAULT '{}',
    -- Identifies the blueprint and the resolved inputs that `inputs` have led to. It no longer matches after an update
    -- by version 0.6.
    inputs_digest     bytea,
    display_name      text,
    labels            jsonb NOT NULL DEFAULT '[]'
);

ALTER TABLE deployment_updates
    ADD COLUMN old_given_inputs jsonb,
    -- Both names are null unless the update renames its deployment.
    ADD COLUMN old_display_name text,
    ADD COLUMN new_display_name text;
