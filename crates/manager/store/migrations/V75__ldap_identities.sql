-- LDAP accounts have identities too, with the issuer `ldap` (docs/security/ldap.md).
ALTER TABLE external_identities
    ADD COLUMN is_suspended boolean NOT NULL DEFAULT false, -- The account check has deactivated the user.
    ADD COLUMN seen_in text;                                -- The servers and search base that last had the entry.

-- The servers that have rejected the search account's password: {key: {count, at}}.
ALTER TABLE identity_providers ADD COLUMN rejections jsonb NOT NULL DEFAULT '{}';

-- A secret that was moved to an external provider kept a local value, which no release reads.
UPDATE secrets s SET value = NULL FROM secrets_providers p
WHERE p.row_id = s.provider_row_id AND p.type <> 'local' AND s.value IS NOT NULL;
