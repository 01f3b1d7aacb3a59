-- The number of times that a user's sessions and tokens were revoked. A request that was authenticated before the
-- latest time can neither create a token nor change the password.
ALTER TABLE users ADD COLUMN revocations integer NOT NULL DEFAULT 0;

-- A limited account is the identity of its owner's tokens for one tenant and role. Its own row is never active and has
-- no role, so that a query which ignores these columns grants it nothing.
ALTER TABLE users
    ADD COLUMN limit_owner_id integer REFERENCES users (id) ON DELETE CASCADE,
    ADD COLUMN limit_tenant text REFERENCES tenants (name) ON DELETE CASCADE ON UPDATE CASCADE,
    ADD COLUMN limit_role text;
CREATE INDEX users_limit_owner ON users (limit_owner_id) WHERE limit_owner_id IS NOT NULL;
CREATE INDEX users_limit_tenant ON users (limit_tenant) WHERE limit_tenant IS NOT NULL;

ALTER TABLE tokens
    ADD COLUMN limited_account_id integer REFERENCES users (id) ON DELETE CASCADE,
    ADD COLUMN is_operator_token boolean NOT NULL DEFAULT false;
CREATE INDEX tokens_limited_account ON tokens (limited_account_id) WHERE limited_account_id IS NOT NULL;
