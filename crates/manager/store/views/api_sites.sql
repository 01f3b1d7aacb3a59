CREATE OR REPLACE VIEW api_sites AS
SELECT s.name, s.tenant_name, s.created_at, s.visibility, u.username AS created_by, s.latitude, s.longitude,
    jsonb_build_object(
        'name', s.name, 'tenant_name', s.tenant_name, 'visibility', s.visibility, 'resource_availability', s.visibility,
        'private_resource', s.visibility = 'private', 'created_by', u.username, 'created_at', api_time(s.created_at),
        'latitude', s.latitude, 'longitude', s.longitude,
        'location', api_degrees(s.latitude) || ', ' || api_degrees(s.longitude)) AS object
FROM sites s
JOIN users u ON u.id = s.created_by;
