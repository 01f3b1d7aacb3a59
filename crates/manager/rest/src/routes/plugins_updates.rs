//! Routes that update the plugins of a blueprint's deployments (docs/plugins.md#updating-plugins).

use std::collections::HashMap;

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_store::{NewPluginsUpdate, Resource};
use conclave_types::ExecutionId;
use serde_json::Value;
use uuid::Uuid;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources};
use crate::request_schema::JsonKind::{Boolean, List};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/plugins-updates", "plugins_update_list", list)
        .lists(Resource::PLUGINS_UPDATES)
        .get("/plugins-updates/{id}", "plugins_update_get", get)
        .post(
            "/plugins-updates/{id}/update/initiate",
            "plugins_update_create",
            initiate,
        )
        .fields(List, &["plugin_names", "to_latest", "to_minor"])
        .fields(
            Boolean,
            &[
                "all_to_latest",
                "all_to_minor",
                "force",
                "auto_correct_types",
                "reevaluate_active_statuses",
            ],
        )
        .post(
            "/plugins-updates/{id}/update/finalize",
            "plugins_update_create",
            finalize,
        )
}

/// The keys under which a plan lists plugins.
const PLUGIN_LIST_KEYS: [&str; 3] = [
    "deployment_plugins_to_install",
    "workflow_plugins_to_install",
    "host_agent_plugins_to_install",
];

/// The plugin versions that a request selects.
#[derive(Default)]
struct VersionSelection {
    /// The packages to update. Empty means all packages.
    names: Vec<String>,
    to_latest: Vec<String>,
    to_minor: Vec<String>,
    all_to_minor: bool,
}

impl VersionSelection {
    fn parse(body: &Body) -> Result<Self, ApiError> {
        let list = |name: &str| -> Result<Vec<String>, ApiError> {
            let invalid = || ApiError::bad_request(format!("{name}: a list of names is expected"));
            let Some(value) = body.get(name) else {
                return Ok(Vec::new());
            };
            let items = value.as_array().ok_or_else(invalid)?.iter();
            items
                .map(|item| item.as_str().map(str::to_owned).ok_or_else(invalid))
                .collect()
        };
        let (all_to_latest, all_to_minor) = (body.flag("all_to_latest")?, body.flag("all_to_minor")?.unwrap_or(false));
        if all_to_latest == Some(true) && all_to_minor {
            return Err(ApiError::bad_request(
                "all_to_latest and all_to_minor are mutually exclusive",
            ));
        }
        Ok(Self {
            names: list("plugin_names")?,
            to_latest: list("to_latest")?,
            to_minor: list("to_minor")?,
            all_to_minor,
        })
    }

    /// Returns the version constraint for a package, which applies in addition to the blueprint's own. `None` allows
    /// the latest version.
    fn constraint(&self, package: &str, version: &str) -> Option<String> {
        let is_listed = |list: &[String]| list.iter().any(|name| name == package);
        if !self.names.is_empty() && !is_listed(&self.names) {
            return Some(format!("=={version}"));
        }
        let is_minor = if self.all_to_minor {
            !is_listed(&self.to_latest)
        } else {
            is_listed(&self.to_minor)
        };
        let mut numbers = version.split('.');
        let major: u64 = numbers.next()?.parse().ok()?;
        let minor = numbers.next().unwrap_or("0");
        is_minor.then(|| format!(">={major}.{minor},<{}", major + 1))
    }
}

/// Returns the plugin packages in a plan, with their versions.
fn packages(plan: &Value) -> HashMap<String, String> {
    let listed = PLUGIN_LIST_KEYS
        .iter()
        .flat_map(|list| plan[*list].as_array().into_iter().flatten());
    let package = |plugin: &Value| {
        let text = |key: &str| plugin[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        Some((text("package_name")?, text("package_version")?))
    };
    listed.filter_map(package).collect()
}

async fn initiate(
    State(state): State<RestState>,
    caller: Caller,
    Path(blueprint): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    body.flag("reevaluate_active_statuses")?;
    let selection = VersionSelection::parse(&body)?;
    caller.modifiable(&state, Resource::BLUEPRINTS, &blueprint).await?;
    let current_plan = state.store.blueprint_plan_get(&reader.tenant, &blueprint).await?;
    let current_packages = packages(&current_plan);
    let requested = selection
        .names
        .iter()
        .chain(&selection.to_latest)
        .chain(&selection.to_minor);
    if let Some(name) = requested.into_iter().find(|name| !current_packages.contains_key(*name)) {
        return Err(ApiError::bad_request(format!(
            "blueprint {blueprint} does not use an uploaded plugin named {name}"
        )));
    }
    let constraints = current_packages.iter().filter_map(|(package, version)| {
        let constraint = selection.constraint(package, version)?;
        Some((package.clone(), constraint))
    });
    let plan = state
        .resource_service
        .plan_with_versions(&reader, &blueprint, constraints.collect())
        .await?;
    let new = NewPluginsUpdate {
        id: Uuid::new_v4(),
        execution: ExecutionId(Uuid::new_v4()),
        tenant: reader.tenant,
        blueprint,
        creator: caller.principal.user.id,
        is_forced: body.flag("force")?.unwrap_or(false),
        auto_correct_types: body.flag("auto_correct_types")?.unwrap_or(false),
        plan: (packages(&plan) != current_packages).then_some(plan),
    };
    let text = match new.plan {
        Some(_) => "Starting 'update_plugin' workflow execution",
        None => "The requested plugins have no other versions: nothing to update",
    };
    let event = state
        .executor
        .plugins_event(new.execution, "workflow_started", text.into());
    state.store.plugins_update_create(&new, &[event]).await?;
    state.executor.wake_plugins_updates();
    get_resource(&state, &caller, Resource::PLUGINS_UPDATES, &new.id.to_string(), None).await
}

/// Only returns the update, which the managers finalize themselves. The route exists for clients that call it anyway.
async fn finalize(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::PLUGINS_UPDATES, &id, None).await
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::PLUGINS_UPDATES, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::PLUGINS_UPDATES, &id, query.as_deref()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_constraint_follows_the_request() {
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let latest = VersionSelection::default();
        assert_eq!(latest.constraint("a", "1.2.3"), None);
        let single = VersionSelection {
            names: names(&["a"]),
            to_minor: names(&["a"]),
            ..VersionSelection::default()
        };
        assert_eq!(single.constraint("a", "1.2.3").unwrap(), ">=1.2,<2");
        assert_eq!(single.constraint("b", "1.2.3").unwrap(), "==1.2.3");
        let minor = VersionSelection {
            all_to_minor: true,
            to_latest: names(&["b"]),
            ..VersionSelection::default()
        };
        assert_eq!(minor.constraint("a", "3").unwrap(), ">=3.0,<4");
        assert_eq!(minor.constraint("b", "3"), None);
    }
}
