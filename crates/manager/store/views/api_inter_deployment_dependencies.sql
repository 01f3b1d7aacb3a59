CREATE OR REPLACE VIEW api_inter_deployment_dependencies AS
SELECT i.id::text AS id, i.tenant_name, i.created_at, i.visibility, u.username AS created_by, i.dependency_creator,
    s.id AS source_deployment_id, i.target_id AS target_deployment_id,
    jsonb_build_object(
        'id', i.id, 'tenant_name', i.tenant_name, 'visibility', i.visibility, 'resource_availability', i.visibility,
        'private_resource', i.visibility = 'private', 'created_by', u.username, 'created_at', api_time(i.created_at),
        'dependency_creator', i.dependency_creator, 'source_deployment_id', s.id, 'target_deployment_id', i.target_id,
        'target_deployment_func', i.target_deployment_func, 'external_source', i.external_source,
        'external_target', i.external_target) AS object
FROM inter_deployment_dependencies i
JOIN users u ON u.id = i.created_by
LEFT JOIN deployments s ON s.row_id = i.source_row_id;
