CREATE OR REPLACE VIEW api_plugins AS
SELECT p.id::text AS id, p.tenant_name, p.visibility, u.username AS created_by, p.uploaded_at, p.title, p.package_name,
    p.package_version, p.archive_name, p.package_source, p.supported_platform, p.distribution, p.distribution_version,
    p.distribution_release,
    jsonb_build_object(
        'id', p.id, 'tenant_name', p.tenant_name, 'visibility', p.visibility, 'resource_availability', p.visibility,
        'private_resource', p.visibility = 'private', 'created_by', u.username, 'uploaded_at', api_time(p.uploaded_at),
        'title', p.title, 'package_name', p.package_name, 'package_version', p.package_version,
        'archive_name', p.archive_name, 'package_source', p.package_source, 'supported_platform', p.supported_platform,
        'supported_py_versions', p.supported_py_versions, 'distribution', p.distribution,
        'distribution_version', p.distribution_version, 'distribution_release', p.distribution_release,
        'wheels', p.wheels, 'excluded_wheels', p.excluded_wheels, 'blueprint_labels', p.blueprint_labels,
        'labels', p.labels, 'resource_tags', p.resource_tags,
        'installation_state', (
            SELECT coalesce(jsonb_agg(jsonb_build_object(
                'manager', CASE WHEN NOT s.is_agent THEN s.host END, 'agent', CASE WHEN s.is_agent THEN s.host END,
                'state', s.state, 'error', s.error) ORDER BY s.is_agent, s.host), '[]')
            FROM plugin_states s WHERE s.plugin_id = p.id),
        'yaml_url_path', CASE WHEN p.yaml_files = '{}' THEN '' ELSE
            'plugin:' || p.package_name || '?version=' || p.package_version
            || coalesce('&distribution=' || p.distribution, '') END,
        'yaml_files_paths', (
            SELECT coalesce(jsonb_agg('plugins/' || p.id || '/' || file), '[]') FROM unnest(p.yaml_files) file)) AS object
FROM plugins p
JOIN users u ON u.id = p.created_by;
