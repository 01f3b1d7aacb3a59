//! Keeps the database's views equal to their definitions: a query in `views/`, and the fields in `view_fields`.
//!
//! A view holds no data, so it needs no history: it has only its current definition. The definitions in older
//! migrations are replaced at startup. If a change removes a column or changes its type, it needs a view with a new
//! name, because the previous release keeps reading the old one.

use super::view_fields::{Fields, deployments, executions, uploads, users};
use crate::StoreError;

const FIELDS_PLACEHOLDER: &str = "{fields}";

struct View {
    name: &'static str,
    query: &'static str,
    fields: Option<Fields>,
}

macro_rules! definitions {
    (@fields) => { None };
    (@fields $fields:path) => { Some($fields) };
    ($($name:ident $(: $fields:path)?,)*) => {
        [$(View {
            name: stringify!($name),
            query: include_str!(concat!("../../views/", stringify!($name), ".sql")),
            fields: definitions!(@fields $($fields)?),
        }),*]
    };
}

/// Each view comes after those that it uses.
const VIEWS: &[View] = &definitions! {
    agent_liveness,
    tenant_roles,
    managed_tenants,
    deployment_parents,
    nonresponsive_hosts,
    overdue_agents,
    policy_states,
    deployment_states,
    api_executions: executions::API_EXECUTIONS,
    api_agents: deployments::API_AGENTS,
    api_audit_log: users::API_AUDIT_LOG,
    api_blueprints: uploads::API_BLUEPRINTS,
    api_blueprints_filters: uploads::API_BLUEPRINTS_FILTERS,
    api_deployment_groups: deployments::API_DEPLOYMENT_GROUPS,
    api_deployment_modifications: deployments::API_DEPLOYMENT_MODIFICATIONS,
    api_deployment_updates: deployments::API_DEPLOYMENT_UPDATES,
    api_deployments: deployments::API_DEPLOYMENTS,
    api_deployments_filters: deployments::API_DEPLOYMENTS_FILTERS,
    api_event_counts,
    api_events: executions::API_EVENTS,
    api_execution_groups: executions::API_EXECUTION_GROUPS,
    api_execution_schedules: executions::API_EXECUTION_SCHEDULES,
    api_inter_deployment_dependencies: deployments::API_INTER_DEPLOYMENT_DEPENDENCIES,
    api_log_bundles: uploads::API_LOG_BUNDLES,
    api_node_instances: deployments::API_NODE_INSTANCES,
    api_nodes: deployments::API_NODES,
    api_operations: executions::API_OPERATIONS,
    api_plugins: uploads::API_PLUGINS,
    api_plugins_updates: uploads::API_PLUGINS_UPDATES,
    api_secrets: users::API_SECRETS,
    api_secrets_providers: users::API_SECRETS_PROVIDERS,
    api_sites: deployments::API_SITES,
    api_snapshots: uploads::API_SNAPSHOTS,
    api_switches,
    api_tasks_graphs: executions::API_TASKS_GRAPHS,
    api_tenants: users::API_TENANTS,
    api_tenants_with_data: users::API_TENANTS_WITH_DATA,
    api_tokens: users::API_TOKENS,
    api_user_groups: users::API_USER_GROUPS,
    api_user_groups_with_data: users::API_USER_GROUPS_WITH_DATA,
    api_users: users::API_USERS,
    api_users_with_data: users::API_USERS_WITH_DATA,
    api_webhooks: executions::API_WEBHOOKS,
};

impl View {
    fn query_with(&self, is_selected: impl Fn(&str) -> bool) -> String {
        let fields = self.fields.as_ref().map(|fields| fields.to_sql(is_selected));
        self.query
            .trim_end()
            .replace(FIELDS_PLACEHOLDER, &fields.unwrap_or_default())
    }

    fn definition(&self) -> String {
        format!(
            "CREATE OR REPLACE VIEW {} AS\n{};\n",
            self.name,
            self.query_with(|_| true)
        )
    }
}

/// Returns a `FROM` item that replaces a view, and whose objects have only the named fields. PostgreSQL then skips the
/// subqueries, joins and large values of the others. Returns `None` if the view declares no fields.
pub(crate) fn view_with_fields(name: &str, selected: &[String]) -> Option<String> {
    let view = VIEWS.iter().find(|view| view.name == name && view.fields.is_some())?;
    let query = view.query_with(|field| selected.iter().any(|name| name == field));
    Some(format!("({query}) {name}"))
}

/// Returns the statements that replace each view whose definition has changed. A view's comment is the text that
/// created it.
pub(crate) async fn changes(client: &tokio_postgres::Client) -> Result<Vec<String>, StoreError> {
    let sql = "SELECT definition || format('COMMENT ON VIEW %I IS %L', name, definition)
        FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS views(name, definition, place)
        WHERE obj_description(to_regclass(name), 'pg_class') IS DISTINCT FROM definition ORDER BY place";
    let names = Vec::from_iter(VIEWS.iter().map(|view| view.name));
    let definitions = Vec::from_iter(VIEWS.iter().map(View::definition));
    let rows = client.query(sql, &[&names, &definitions]).await;
    Ok(rows
        .map_err(StoreError::from_read)?
        .iter()
        .map(|row| row.get(0))
        .collect())
}

#[cfg(test)]
pub(crate) fn names() -> std::collections::BTreeSet<String> {
    VIEWS.iter().map(|view| view.name.to_owned()).collect()
}
