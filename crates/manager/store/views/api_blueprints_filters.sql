CREATE OR REPLACE VIEW api_blueprints_filters AS
SELECT f.id, f.tenant_name, f.created_at, f.updated_at, f.visibility, u.username AS created_by,
    jsonb_build_object(
        'id', f.id, 'tenant_name', f.tenant_name, 'visibility', f.visibility, 'resource_availability', f.visibility,
        'private_resource', f.visibility = 'private', 'created_by', u.username, 'created_at', api_time(f.created_at),
        'updated_at', api_time(f.updated_at), 'value', f.rules, 'is_system_filter', false,
        'labels_filter_rules', jsonb_path_query_array(f.rules, '$[*] ? (@.type == "label")'),
        'attrs_filter_rules', jsonb_path_query_array(f.rules, '$[*] ? (@.type == "attribute")')) AS object
FROM blueprints_filters f
JOIN users u ON u.id = f.created_by;
