CREATE OR REPLACE VIEW api_blueprints AS
SELECT b.id, b.tenant_name, b.created_at, b.updated_at, b.visibility, b.state, u.username AS created_by, b.main_file_name,
    b.description,
    jsonb_build_object(
        'id', b.id, 'tenant_name', b.tenant_name, 'visibility', b.visibility, 'resource_availability', b.visibility,
        'private_resource', b.visibility = 'private', 'created_by', u.username, 'created_at', api_time(b.created_at),
        'updated_at', api_time(b.updated_at), 'main_file_name', b.main_file_name, 'description', b.description,
        'state', b.state, 'error', b.error, 'error_traceback', b.error_traceback, 'is_hidden', false, 'labels', b.labels,
        'requirements', b.requirements,
        'upload_execution', coalesce((SELECT x.object FROM api_executions x WHERE x.id_uuid = b.upload_execution_id), '{}')
    ) AS object,
    b.ctid AS place
FROM blueprints b
LEFT JOIN users u ON u.id = b.created_by;
