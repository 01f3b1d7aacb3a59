CREATE OR REPLACE VIEW api_snapshots AS
SELECT s.id, s.tenant_name, s.created_at, s.visibility, s.created_by, s.status, s.error,
    jsonb_build_object(
        'id', s.id, 'tenant_name', s.tenant_name, 'visibility', s.visibility, 'resource_availability', s.visibility,
        'private_resource', s.visibility = 'private', 'created_by', s.created_by, 'created_at', api_time(s.created_at),
        'status', s.status, 'error', s.error) AS object
FROM snapshots s;
