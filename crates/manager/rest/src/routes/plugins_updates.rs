//! Updates of the plugins of a blueprint's deployments (docs/plugins.md#updating-plugins).

use std::collections::HashMap;

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_store::{NewPluginsUpdate, Resource};
use conclave_types::ExecutionId;
use serde_json::Value;
use uuid::Uuid;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown};
use crate::shape::Kind::{Flag, List};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/plugins-updates", "plugins_update_list", list)
        .lists(Resource::PLUGINS_UPDATES)
        .get("/plugins-updates/{id}", "plugins_update_get", one)
        .post(
            "/plugins-updates/{id}/update/initiate",
            "plugins_update_create",
            initiate,
        )
        .takes(List, &["plugin_names", "to_latest", "to_minor"])
        .takes(
            Flag,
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

/// Where a plan lists plugins.
const LISTS: [&str; 3] = [
    "deployment_plugins_to_install",
    "workflow_plugins_to_install",
    "host_agent_plugins_to_install",
];

/// Which versions are wanted.
#[derive(Default)]
struct Wish {
    /// Only these packages; all when there are none.
    names: Vec<String>,
    to_latest: Vec<String>,
    to_minor: Vec<String>,
    all_to_minor: bool,
}

impl Wish {
    fn read(body: &Body) -> Result<Self, ApiError> {
        let list = |name: &str| -> Result<Vec<String>, ApiError> {
            let wrong = || ApiError::bad(format!("{name}: a list of names is expected"));
            let Some(value) = body.get(name) else {
                return Ok(Vec::new());
            };
            let items = value.as_array().ok_or_else(wrong)?.iter();
            items
                .map(|item| item.as_str().map(str::to_owned).ok_or_else(wrong))
                .collect()
        };
        let (all_to_latest, all_to_minor) = (body.flag("all_to_latest")?, body.flag("all_to_minor")?.unwrap_or(false));
        if all_to_latest == Some(true) && all_to_minor {
            return Err(ApiError::bad("all_to_latest and all_to_minor are mutually exclusive"));
        }
        Ok(Self {
            names: list("plugin_names")?,
            to_latest: list("to_latest")?,
            to_minor: list("to_minor")?,
            all_to_minor,
        })
    }

    /// What is asked of a package's version, besides what the blueprint asks; nothing for the latest one.
    fn constraint(&self, package: &str, version: &str) -> Option<String> {
        let is_among = |list: &[String]| list.iter().any(|name| name == package);
        if !self.names.is_empty() && !is_among(&self.names) {
            return Some(format!("=={version}"));
        }
        let is_minor = if self.all_to_minor {
            !is_among(&self.to_latest)
        } else {
            is_among(&self.to_minor)
        };
        let mut numbers = version.split('.');
        let major: u64 = numbers.next()?.parse().ok()?;
        let minor = numbers.next().unwrap_or("0");
        is_minor.then(|| format!(">={major}.{minor},<{}", major + 1))
    }
}

/// The packages of a plan with their versions.
fn packages(plan: &Value) -> HashMap<String, String> {
    let listed = LISTS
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
    let wish = Wish::read(&body)?;
    caller.own(&state, Resource::BLUEPRINTS, &blueprint).await?;
    let now = state.store.blueprint_plan_get(&reader.tenant, &blueprint).await?;
    let there = packages(&now);
    let unknown = wish.names.iter().chain(&wish.to_latest).chain(&wish.to_minor);
    if let Some(name) = unknown.into_iter().find(|name| !there.contains_key(*name)) {
        return Err(ApiError::bad(format!(
            "blueprint {blueprint} does not use an uploaded plugin named {name}"
        )));
    }
    let constraints = there.iter().filter_map(|(package, version)| {
        let constraint = wish.constraint(package, version)?;
        Some((package.clone(), constraint))
    });
    let plan = state
        .intake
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
        plan: (packages(&plan) != there).then_some(plan),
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
    shown(&state, &caller, Resource::PLUGINS_UPDATES, &new.id.to_string(), None).await
}

/// The managers end it. This is for clients that do so too.
async fn finalize(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::PLUGINS_UPDATES, &id, None).await
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::PLUGINS_UPDATES, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::PLUGINS_UPDATES, &id, query.as_deref()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_package_gets_the_versions_that_are_asked_for() {
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let latest = Wish::default();
        assert_eq!(latest.constraint("a", "1.2.3"), None);
        let one = Wish {
            names: names(&["a"]),
            to_minor: names(&["a"]),
            ..Wish::default()
        };
        assert_eq!(one.constraint("a", "1.2.3").unwrap(), ">=1.2,<2");
        assert_eq!(one.constraint("b", "1.2.3").unwrap(), "==1.2.3");
        let minor = Wish {
            all_to_minor: true,
            to_latest: names(&["b"]),
            ..Wish::default()
        };
        assert_eq!(minor.constraint("a", "3").unwrap(), ">=3.0,<4");
        assert_eq!(minor.constraint("b", "3"), None);
    }
}
