-- The token of a hook has the rights of its execution's token, and so works only in that execution's tenant.
ALTER TABLE tokens ADD COLUMN execution_id uuid, ADD COLUMN tenant_name text;

-- Every role could read the files of deployments. An existing cluster keeps that until an administrator revokes it.
INSERT INTO permission_changes
SELECT role, 'deployment_files_get', true FROM unnest(ARRAY['operations', 'viewer']) role
WHERE EXISTS (SELECT FROM users)
ON CONFLICT DO NOTHING;

-- The private and hidden values that a deployment's operations have read. Its runtime properties may still contain them
-- after the secret has changed.
CREATE TABLE used_secrets (
    deployment_row_id bigint NOT NULL REFERENCES deployments (row_id) ON DELETE CASCADE,
    digest text NOT NULL,
    owner text NOT NULL,
    sealed bytea NOT NULL,
    PRIMARY KEY (deployment_row_id, digest)
);
