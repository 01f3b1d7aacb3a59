-- Who else is asked about passwords, and how.

CREATE TABLE identity_providers (
    name        text PRIMARY KEY,
    tenant_name text NOT NULL DEFAULT '',   -- none; what is sealed is found by tenant and name
    settings    bytea NOT NULL              -- JSON, sealed
);
