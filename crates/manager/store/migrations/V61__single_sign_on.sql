-- The accounts that log in through an OpenID Connect provider (docs/single-sign-on.md).
CREATE TABLE external_identities (
    user_id         integer PRIMARY KEY REFERENCES users (id) ON DELETE CASCADE,
    issuer          text NOT NULL,
    subject         text NOT NULL,
    last_login_at   timestamptz NOT NULL DEFAULT now(),
    valid_until     timestamptz NOT NULL DEFAULT now(),     -- No token of the user expires later.
    UNIQUE (issuer, subject)
);

ALTER TABLE user_groups ADD COLUMN oidc_group text;
