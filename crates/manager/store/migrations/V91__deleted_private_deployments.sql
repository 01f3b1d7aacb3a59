-- The metrics of a deployment outlive it, and are named after its ID. A new deployment with the ID of a private one
-- must not make them visible.
CREATE TABLE deleted_private_deployments (
    tenant_name text NOT NULL REFERENCES tenants (name) ON UPDATE CASCADE ON DELETE CASCADE,
    id          text NOT NULL,
    PRIMARY KEY (tenant_name, id)
);
