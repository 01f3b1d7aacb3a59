//! Routes for the installation state of plugins on managers and agents.

use axum::Json;
use axum::extract::{Path, State};
use conclave_store::{PluginHost, PluginRow, Resource, StoreError};

use super::plugins::find_plugin;
use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::get_resource;
use crate::request_schema::JsonKind::{List, Text};
use crate::route_table::{Access, Routes};
use crate::state::{Object, RestState};

/// The states that a host can report for a plugin's environment.
const STATES: [&str; 7] = [
    "pending-install",
    "installing",
    "installed",
    "error",
    "pending-uninstall",
    "uninstalling",
    "uninstalled",
];

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/plugins/{id}", "plugin_upload", install)
        .fields(Text, &["action"])
        .fields(List, &["managers", "agents"])
        .put(
            "/plugins/{id}",
            Access::Handler("plugin_upload", "not for executions"),
            set_state,
        )
        .fields(Text, &["state", "agent", "manager", "error"])
}

/// Stores the state of a plugin's environment, as reported by an agent or another program that installs plugins.
async fn set_state(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let permission = if caller.principal.execution.is_some() {
        "plugin_get"
    } else {
        "plugin_upload"
    };
    caller.authorize(permission)?;
    let text = |key: &str| Ok::<_, ApiError>(body.string(key)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let host = match (text("manager")?, text("agent")?) {
        (Some(manager), None) => PluginHost::Manager(manager),
        (None, Some(agent)) => PluginHost::Agent(agent),
        (Some(_), Some(_)) => return Err(ApiError::conflict("Expected agent or manager, got both")),
        (None, None) => return Err(ApiError::conflict("Expected agent or manager, got none")),
    };
    let new_state = text("state")?.filter(|state| STATES.contains(&state.as_str()));
    let new_state =
        new_state.ok_or_else(|| ApiError::bad_request(format!("state: one of {} is expected", STATES.join(", "))))?;
    let plugin = find_plugin(&state, &caller, &id).await?;
    state
        .store
        .plugin_state_set(plugin.id, &host, &new_state, text("error")?.as_deref())
        .await?;
    get_resource(&state, &caller, Resource::PLUGINS, &id, None).await
}

/// Installs a plugin on the specified managers and agents, or on all managers if none are specified.
async fn install(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let plugin = find_plugin(&state, &caller, &id).await?;
    if body.string("action")? != Some("install") {
        return Err(ApiError::bad_request_as(
            "unknown_action",
            "action: install is expected",
        ));
    }
    let mut agents = Vec::new();
    for name in body.strings("agents")?.unwrap_or_default() {
        let target = caller.modifiable(&state, Resource::AGENTS, &name).await?;
        let agent = state
            .store
            .agent_get(target.tenant(), &name)
            .await?
            .filter(|agent| agent.incarnation.is_some());
        agents.push(agent.ok_or_else(|| {
            ApiError::illegal_action(format!(
                "agent {name} has not started, or is a Python agent: it will install the plugin on first use"
            ))
        })?);
    }
    let all_managers: Vec<String> = state.cluster.brokers().into_iter().map(|node| node.name).collect();
    let mut managers = body.strings("managers")?.unwrap_or_default();
    if let Some(name) = managers.iter().find(|name| !all_managers.contains(name)) {
        return Err(StoreError::not_found("Manager", name).into());
    }
    if managers.is_empty() && agents.is_empty() {
        managers = all_managers;
    }
    for name in managers {
        state
            .store
            .plugin_state_set(plugin.id, &PluginHost::Manager(name), "pending-install", None)
            .await?;
    }
    for agent in agents {
        state
            .store
            .plugin_state_set(
                plugin.id,
                &PluginHost::Agent(agent.name.clone()),
                "pending-install",
                None,
            )
            .await?;
        state.agent_manager.queue_plugin_change(agent, plugin.clone(), true)?;
    }
    get_resource(&state, &caller, Resource::PLUGINS, &id, None).await
}

/// Uninstalls a plugin from the agents in its tenant that its `installation_state` lists. Managers detect the deletion
/// automatically.
pub(super) async fn uninstall(state: &RestState, plugin: &PluginRow, object: &Object) -> Result<(), ApiError> {
    for name in object["installation_state"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|state| state["agent"].as_str())
    {
        if let Some(agent) = state
            .store
            .agent_get(&plugin.tenant, name)
            .await?
            .filter(|agent| agent.incarnation.is_some())
        {
            state.agent_manager.queue_plugin_change(agent, plugin.clone(), false)?;
        }
    }
    Ok(())
}
