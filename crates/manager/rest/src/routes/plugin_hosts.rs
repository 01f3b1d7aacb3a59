//! On which managers and agents a plugin is installed.

use axum::Json;
use axum::extract::{Path, State};
use conclave_store::{PluginHost, PluginRow, Resource, StoreError};

use super::plugins::found;
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::shown;
use crate::shape::Kind::{List, Text};
use crate::state::{Object, RestState};
use crate::table::{Access, Routes};

/// What a host may say of a plugin's environment.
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
        .takes(Text, &["action"])
        .takes(List, &["managers", "agents"])
        .put(
            "/plugins/{id}",
            Access::Handler("plugin_upload", "not for executions"),
            set_state,
        )
        .takes(Text, &["state", "agent", "manager", "error"])
}

/// What an agent, or another program that installs plugins, says of its environment.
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
    caller.may(permission)?;
    let text = |key: &str| Ok::<_, ApiError>(body.text(key)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let host = match (text("manager")?, text("agent")?) {
        (Some(manager), None) => PluginHost::Manager(manager),
        (None, Some(agent)) => PluginHost::Agent(agent),
        (Some(_), Some(_)) => return Err(ApiError::conflict("Expected agent or manager, got both")),
        (None, None) => return Err(ApiError::conflict("Expected agent or manager, got none")),
    };
    let now = text("state")?.filter(|state| STATES.contains(&state.as_str()));
    let now = now.ok_or_else(|| ApiError::bad(format!("state: one of {} is expected", STATES.join(", "))))?;
    let plugin = found(&state, &caller, &id).await?;
    state
        .store
        .plugin_state_set(plugin.id, &host, &now, text("error")?.as_deref())
        .await?;
    shown(&state, &caller, Resource::PLUGINS, &id, None).await
}

/// On all managers, unless some or agents are named.
async fn install(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let plugin = found(&state, &caller, &id).await?;
    if body.text("action")? != Some("install") {
        return Err(ApiError::bad_as("unknown_action", "action: install is expected"));
    }
    let mut agents = Vec::new();
    for name in body.texts("agents")?.unwrap_or_default() {
        let own = caller.own(&state, Resource::AGENTS, &name).await?;
        let agent = state
            .store
            .agent_get(own.tenant(), &name)
            .await?
            .filter(|agent| agent.life.is_some());
        agents.push(agent.ok_or_else(|| {
            ApiError::illegal(format!(
                "agent {name} has not started, or is a Python agent: it will install the plugin on first use"
            ))
        })?);
    }
    let all: Vec<String> = state.cluster.brokers().into_iter().map(|node| node.name).collect();
    let mut managers = body.texts("managers")?.unwrap_or_default();
    if let Some(name) = managers.iter().find(|name| !all.contains(name)) {
        return Err(StoreError::unknown("Manager", name).into());
    }
    if managers.is_empty() && agents.is_empty() {
        managers = all;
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
        state.fleet.change_plugin(agent, plugin.clone(), true)?;
    }
    shown(&state, &caller, Resource::PLUGINS, &id, None).await
}

/// Takes a plugin off the hosts of its tenant that its object names. Managers notice by themselves that it is gone.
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
            .filter(|agent| agent.life.is_some())
        {
            state.fleet.change_plugin(agent, plugin.clone(), false)?;
        }
    }
    Ok(())
}
