//! The fields of blueprints, plugins and archives.

use super::Fields;

pub(in crate::schema) const API_BLUEPRINTS: Fields = Fields::Pairs(&[
    ("id", "b.id"),
    ("tenant_name", "b.tenant_name"),
    ("visibility", "b.visibility"),
    ("resource_availability", "b.visibility"),
    ("private_resource", "b.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(b.created_at)"),
    ("updated_at", "api_time(b.updated_at)"),
    ("main_file_name", "b.main_file_name"),
    ("description", "b.description"),
    ("state", "b.state"),
    ("error", "b.error"),
    ("error_traceback", "b.error_traceback"),
    ("is_hidden", "false"),
    ("labels", "b.labels"),
    ("requirements", "b.requirements"),
    (
        "upload_execution",
        "coalesce((SELECT x.object FROM api_executions x WHERE x.id_uuid = b.upload_execution_id), '{}')",
    ),
]);

pub(in crate::schema) const API_BLUEPRINTS_FILTERS: Fields = Fields::Pairs(&[
    ("id", "f.id"),
    ("tenant_name", "f.tenant_name"),
    ("visibility", "f.visibility"),
    ("resource_availability", "f.visibility"),
    ("private_resource", "f.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(f.created_at)"),
    ("updated_at", "api_time(f.updated_at)"),
    ("value", "f.rules"),
    ("is_system_filter", "false"),
    (
        "labels_filter_rules",
        r#"jsonb_path_query_array(f.rules, '$[*] ? (@.type == "label")')"#,
    ),
    (
        "attrs_filter_rules",
        r#"jsonb_path_query_array(f.rules, '$[*] ? (@.type == "attribute")')"#,
    ),
]);

pub(in crate::schema) const API_PLUGINS: Fields = Fields::Pairs(&[
    ("id", "p.id"),
    ("tenant_name", "p.tenant_name"),
    ("visibility", "p.visibility"),
    ("resource_availability", "p.visibility"),
    ("private_resource", "p.visibility = 'private'"),
    ("created_by", "u.username"),
    ("uploaded_at", "api_time(p.uploaded_at)"),
    ("title", "p.title"),
    ("package_name", "p.package_name"),
    ("package_version", "p.package_version"),
    ("archive_name", "p.archive_name"),
    ("package_source", "p.package_source"),
    ("supported_platform", "p.supported_platform"),
    ("supported_py_versions", "p.supported_py_versions"),
    ("distribution", "p.distribution"),
    ("distribution_version", "p.distribution_version"),
    ("distribution_release", "p.distribution_release"),
    ("wheels", "p.wheels"),
    ("excluded_wheels", "p.excluded_wheels"),
    ("blueprint_labels", "p.blueprint_labels"),
    ("labels", "p.labels"),
    ("resource_tags", "p.resource_tags"),
    (
        "installation_state",
        "(
        SELECT coalesce(jsonb_agg(jsonb_build_object(
        'manager', CASE WHEN NOT s.is_agent THEN s.host END, 'agent', CASE WHEN s.is_agent THEN s.host END,
        'state', s.state, 'error', s.error) ORDER BY s.is_agent, s.host), '[]')
        FROM plugin_states s WHERE s.plugin_id = p.id)",
    ),
    (
        "yaml_url_path",
        "CASE WHEN p.yaml_files = '{}' THEN '' ELSE
        'plugin:' || p.package_name || '?version=' || p.package_version
        || coalesce('&distribution=' || p.distribution, '') END",
    ),
    (
        "yaml_files_paths",
        "(SELECT coalesce(jsonb_agg('plugins/' || p.id || '/' || file), '[]') FROM unnest(p.yaml_files) file)",
    ),
]);

pub(in crate::schema) const API_PLUGINS_UPDATES: Fields = Fields::Pairs(&[
    ("id", "p.id"),
    ("tenant_name", "p.tenant_name"),
    ("visibility", "shown.visibility"),
    ("resource_availability", "shown.visibility"),
    ("private_resource", "b.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(p.created_at)"),
    ("state", "p.state"),
    ("blueprint_id", "b.id"),
    ("temp_blueprint_id", "NULL"),
    ("execution_id", "p.execution_id"),
    ("forced", "p.is_forced"),
    (
        "all_tenants",
        "coalesce((SELECT e.parameters ? 'all_tenants' FROM executions e WHERE e.id = p.execution_id), false)",
    ),
    ("deployments_to_update", "parts.ids"),
    (
        "deployments_per_tenant",
        "jsonb_build_object(p.tenant_name, '[]'::jsonb) || tenants.ids",
    ),
    ("deployments_not_updated", "parts.failed"),
]);

pub(in crate::schema) const API_SNAPSHOTS: Fields = Fields::Pairs(&[
    ("id", "s.id"),
    ("tenant_name", "s.tenant_name"),
    ("visibility", "s.visibility"),
    ("resource_availability", "s.visibility"),
    ("private_resource", "s.visibility = 'private'"),
    ("created_by", "s.created_by"),
    ("created_at", "api_time(s.created_at)"),
    ("status", "s.status"),
    ("error", "s.error"),
]);

pub(in crate::schema) const API_LOG_BUNDLES: Fields = Fields::Pairs(&[
    ("created_at", "api_time(b.created_at)"),
    ("visibility", "'global'"),
    ("resource_availability", "'global'"),
    ("private_resource", "false"),
]);
