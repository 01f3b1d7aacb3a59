-- State for atomic and idempotent requests (docs/reference/requests.md). These tables have their own schema because
-- managers of earlier releases put every unknown table of `public` into their snapshots.
CREATE SCHEMA requests;

CREATE TABLE requests.idempotency_keys (
    user_id     integer NOT NULL,
    username    text NOT NULL,      -- A snapshot restore can give the ID to another user.
    tenant_name text NOT NULL,      -- Empty if the request named no tenant.
    key         text NOT NULL,
    fingerprint text NOT NULL,
    expires_at  timestamptz NOT NULL,
    status      integer,            -- The response is null only until the request commits.
    body        bytea,
    PRIMARY KEY (user_id, username, tenant_name, key)
);
CREATE INDEX idempotency_keys_expiry ON requests.idempotency_keys (expires_at);

-- Resources whose replicated files are removed at `due_at`, unless the resource exists then.
CREATE TABLE requests.file_cleanups (
    id          uuid PRIMARY KEY,
    resource    jsonb NOT NULL,
    due_at      timestamptz NOT NULL
);
CREATE INDEX file_cleanups_resource ON requests.file_cleanups USING hash (resource);

-- This table has no committed rows. An uncommitted row locks a resource ID.
CREATE TABLE requests.id_locks (key bigint PRIMARY KEY);
