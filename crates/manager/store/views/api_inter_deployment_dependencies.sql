SELECT i.id::text AS id, i.tenant_name, i.created_at, i.visibility, u.username AS created_by, i.dependency_creator,
    s.id AS source_deployment_id, i.target_id AS target_deployment_id,
    jsonb_build_object({fields}) AS object
FROM inter_deployment_dependencies i
JOIN users u ON u.id = i.created_by
LEFT JOIN deployments s ON s.row_id = i.source_row_id
