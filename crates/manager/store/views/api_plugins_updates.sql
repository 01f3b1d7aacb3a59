SELECT p.id::text AS id, p.tenant_name, p.created_at, shown.visibility, u.username AS created_by, b.id AS blueprint_id, p.state,
    p.execution_id::text AS execution_id,
    jsonb_build_object({fields}) AS object
FROM plugins_updates p
JOIN blueprints b ON b.row_id = p.blueprint_row_id
JOIN users u ON u.id = p.created_by
CROSS JOIN LATERAL (
    SELECT CASE WHEN b.visibility <> 'global' THEN b.visibility
        WHEN (SELECT bool_or(d.tenant_name <> p.tenant_name) FROM plugins_update_parts x
            JOIN deployments d ON d.row_id = x.deployment_row_id WHERE x.plugins_update_id = p.id) THEN 'tenant'
        ELSE b.visibility END AS visibility) shown
CROSS JOIN LATERAL (
    SELECT coalesce(jsonb_agg(d.id ORDER BY d.id), '[]') AS ids,
        coalesce(jsonb_object_agg(concat_ws('/', nullif(d.tenant_name, p.tenant_name), d.id), coalesce(x.refusal, e.error, e.status))
            FILTER (WHERE x.refusal IS NOT NULL OR e.status IN ('failed', 'cancelled')), '{}') AS failed
    FROM plugins_update_parts x JOIN deployments d ON d.row_id = x.deployment_row_id
    LEFT JOIN executions e ON e.id = x.execution_id WHERE x.plugins_update_id = p.id) parts
CROSS JOIN LATERAL (
    SELECT coalesce(jsonb_object_agg(tenant_name, ids), '{}') AS ids FROM (
        SELECT d.tenant_name, jsonb_agg(d.id ORDER BY d.id) AS ids
        FROM plugins_update_parts x JOIN deployments d ON d.row_id = x.deployment_row_id
        WHERE x.plugins_update_id = p.id GROUP BY 1) by_tenant) tenants
