SELECT d.id, d.tenant_name, d.created_at, d.updated_at, d.visibility, d.display_name, d.site_name, b.id AS blueprint_id,
    u.username AS created_by,
    (SELECT e.status FROM executions e WHERE e.deployment_row_id = d.row_id ORDER BY e.created_at DESC LIMIT 1)
        AS latest_execution_status,
    (SELECT to_json(o) FROM (SELECT {fields}
        -- PostgreSQL omits each of these outer joins if a request selects none of its fields.
        FROM (SELECT d.row_id OFFSET 0) this
        LEFT JOIN (SELECT DISTINCT ON (row_id) * FROM deployment_states WHERE row_id = d.row_id) own ON own.row_id = this.row_id
        LEFT JOIN (SELECT count(*) FILTER (WHERE NOT s.is_environment) AS services,
                count(*) FILTER (WHERE s.is_environment) AS environments,
                max(s.state) FILTER (WHERE NOT s.is_environment) AS services_state,
                max(s.state) FILTER (WHERE s.is_environment) AS environments_state
            FROM deployments_below(d.tenant_name, d.id) b JOIN deployment_states s ON s.row_id = b.row_id
            WHERE (SELECT count(*) FROM deployment_parents c WHERE c.parents ? d.id) > 0) below ON true) o) AS object,
    d.ctid AS place,
    coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', '') AS environment_type
FROM deployments d
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by
