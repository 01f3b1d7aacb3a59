CREATE OR REPLACE VIEW api_secrets AS
SELECT s.key, s.tenant_name, s.created_at, s.updated_at, s.visibility, u.username AS created_by, s.is_hidden_value,
    p.name AS provider_name,
    jsonb_build_object(
        'key', s.key, 'tenant_name', s.tenant_name, 'visibility', s.visibility, 'resource_availability', s.visibility,
        'private_resource', s.visibility = 'private', 'created_by', u.username, 'created_at', api_time(s.created_at),
        'updated_at', api_time(s.updated_at), 'is_hidden_value', s.is_hidden_value, 'schema', s.schema,
        'provider_name', p.name, 'provider_options', NULL) AS object
FROM secrets s
JOIN users u ON u.id = s.created_by
LEFT JOIN secrets_providers p ON p.row_id = s.provider_row_id;
