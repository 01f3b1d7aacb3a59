//! Keeps the database's views equal to their definitions in `views/`.
//!
//! A view holds no data, so it needs no history: its file is its only current definition. The definitions in older
//! migrations are replaced at startup. If a change removes a column or changes its type, it needs a view with a new
//! name, because the previous release keeps reading the old one.

use crate::StoreError;

macro_rules! definitions {
    ($($name:ident)*) => {
        [$((stringify!($name), include_str!(concat!("../../views/", stringify!($name), ".sql")))),*]
    };
}

/// Each view comes after those that it uses.
pub(crate) const VIEWS: &[(&str, &str)] = &definitions! {
    agent_liveness
    tenant_roles managed_tenants deployment_parents nonresponsive_hosts overdue_agents policy_states
    deployment_states api_executions api_agents api_audit_log
    api_blueprints api_blueprints_filters api_deployment_groups api_deployment_modifications api_deployment_updates
    api_deployments api_deployments_filters api_event_counts api_events api_execution_groups api_execution_schedules
    api_inter_deployment_dependencies api_log_bundles api_node_instances api_nodes api_operations api_plugins
    api_plugins_updates api_secrets api_secrets_providers api_sites api_snapshots api_switches api_tasks_graphs
    api_tenants api_tenants_with_data api_tokens api_user_groups api_user_groups_with_data api_users
    api_users_with_data api_webhooks
};

/// Returns the statements that replace each view whose definition has changed. A view's comment is the text that
/// created it.
pub(crate) async fn changes(client: &tokio_postgres::Client) -> Result<Vec<String>, StoreError> {
    let sql = "SELECT definition || format('COMMENT ON VIEW %I IS %L', name, definition)
        FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS views(name, definition, place)
        WHERE obj_description(to_regclass(name), 'pg_class') IS DISTINCT FROM definition ORDER BY place";
    let (names, definitions): (Vec<&str>, Vec<&str>) = VIEWS.iter().copied().unzip();
    let rows = client.query(sql, &[&names, &definitions]).await;
    Ok(rows
        .map_err(StoreError::from_read)?
        .iter()
        .map(|row| row.get(0))
        .collect())
}

#[cfg(test)]
pub(crate) fn names() -> std::collections::BTreeSet<String> {
    VIEWS.iter().map(|(name, _)| (*name).to_owned()).collect()
}
