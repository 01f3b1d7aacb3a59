CREATE OR REPLACE VIEW api_secrets_providers AS
SELECT p.name, p.tenant_name, p.created_at, p.updated_at, p.visibility, u.username AS created_by, p.type,
    jsonb_build_object(
        'id', p.name, 'name', p.name, 'tenant_name', p.tenant_name, 'visibility', p.visibility,
        'resource_availability', p.visibility, 'private_resource', p.visibility = 'private', 'created_by', u.username,
        'created_at', api_time(p.created_at), 'updated_at', api_time(p.updated_at), 'type', p.type,
        'connection_parameters', NULL) AS object
FROM secrets_providers p
JOIN users u ON u.id = p.created_by;
