//! Routes for the agents on hosts.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_agent_manager::AgentManagerError;
use conclave_secrets::SecretError;
use conclave_services::check_id;
use conclave_store::{AgentChange, AgentRow, Resource};
use futures::StreamExt;
use serde_json::json;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, select_fields};
use crate::request_schema::JsonKind::{Boolean, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

const STATES: [&str; 17] = [
    "creating",
    "created",
    "configuring",
    "configured",
    "starting",
    "started",
    "stopping",
    "stopped",
    "deleting",
    "deleted",
    "restarting",
    "restarted",
    "restored",
    "upgrading",
    "upgraded",
    "nonresponsive",
    "failed",
];

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/agents", "agent_list", list)
        .lists(Resource::AGENTS)
        .patch("/agents", "agent_replace_certs", replace_certificates)
        .fields(Text, &["manager_ca_cert", "broker_ca_cert"])
        .fields(Boolean, &["bundle"])
        .get("/agents/{name}", "agent_get", get)
        .put("/agents/{name}", "agent_create", create)
        .fields(
            Text,
            &["node_instance_id", "state", "ip", "install_method", "system", "version"],
        )
        .fields(Boolean, &["create_rabbitmq_user"])
        .patch("/agents/{name}", "agent_update", update)
        .fields(Text, &["state", "system", "version"])
        .post("/agents/{name}/install-script", "agent_create", install_script)
        .fields(Mapping, &["agent_config"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut params = ListParams::parse(Resource::AGENTS, caller.scope(), query.as_deref())?;
    for (name, _) in &mut params.query.equal {
        if ["node_ids", "node_instance_ids", "install_methods"].contains(&name.as_str()) {
            name.pop();
        }
    }
    params.respond(&state.store, Resource::AGENTS).await
}

/// Returns an agent. Its credentials are included if the caller may create agents.
async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    check_id("name", &name)?;
    let Json(mut object) = get_resource(&state, &caller, Resource::AGENTS, &name, None).await?;
    let may_set_up = caller.authorize("agent_create").is_ok() && object["tenant_name"] == caller.tenant()?;
    let agent = state
        .store
        .agent_find(object["rabbitmq_exchange"].as_str().unwrap_or_default())
        .await?;
    if let Some(agent) = agent.filter(|_| may_set_up) {
        match state.agent_manager.setup(&agent).await {
            // The agent was imported from another cluster, so only its host knows its password.
            Err(AgentManagerError::Secret(SecretError::Unreadable(_))) => {}
            setup => {
                let setup = setup?;
                object["rabbitmq_username"] = json!(agent.queue);
                object["rabbitmq_password"] = json!(setup.settings.broker_pass);
                object["setup"] = json!(setup);
            }
        }
    }
    Ok(Json(select_fields(query.as_deref(), object)?))
}

fn change(body: &Body) -> Result<AgentChange<'_>, ApiError> {
    let state = body.string("state")?;
    if let Some(state) = state.filter(|state| !STATES.contains(state)) {
        return Err(ApiError::bad_request(format!(
            "Invalid agent state: `{state}`. One of {} is expected",
            STATES.join(", ")
        )));
    }
    Ok(AgentChange {
        state,
        ip: body.string("ip")?,
        system: body.string("system")?,
        version: body.string("version")?,
        ..AgentChange::default()
    })
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    check_id("name", &name)?;
    // Every agent gets a broker account. The manager chooses its name and password.
    let (change, reader) = (change(&body)?, caller.reader()?);
    let host = body
        .string("node_instance_id")?
        .ok_or_else(|| ApiError::bad_request("node_instance_id is missing"))?;
    let overrides = json!({"name": name, "install_method": body.string("install_method")?});
    let (deployment, config) = state.executor.agent_config(&reader, host, Some(&overrides)).await?;
    match state.store.agent_get(&reader.tenant, config.host()).await? {
        Some(agent) if agent.name == name => return Ok(Json(json!({}))),
        Some(agent) => {
            return Err(ApiError::conflict(format!(
                "{} already has the agent {}",
                agent.host, agent.name
            )));
        }
        None => {}
    }
    let (agent, _) = state
        .agent_manager
        .register(&reader.tenant, &deployment, &config)
        .await?;
    state.store.agent_update(&agent.queue, change).await?;
    get(State(state), caller, Path(name), RawQuery(None)).await
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    check_id("name", &name)?;
    let change = change(&body)?;
    caller.modifiable(&state, Resource::AGENTS, &name).await?;
    let Json(agent) = get_resource(&state, &caller, Resource::AGENTS, &name, None).await?;
    if agent["state"] == "deleted" {
        return Err(ApiError::illegal_action(format!(
            "agent {name} has been deleted: install a new one"
        )));
    }
    state
        .store
        .agent_update(agent["rabbitmq_exchange"].as_str().unwrap_or_default(), change)
        .await?;
    get_resource(&state, &caller, Resource::AGENTS, &name, None).await
}

/// Enrols a new agent for the host with this name and returns its install script. An agent that already runs there
/// loses access.
async fn install_script(
    State(state): State<RestState>,
    caller: Caller,
    Path(host): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    body.object("agent_config")?;
    let reader = caller.reader()?;
    let (deployment, config) = state
        .executor
        .agent_config(&reader, &host, body.get("agent_config"))
        .await?;
    let (_, settings) = state
        .agent_manager
        .register(&reader.tenant, &deployment, &config)
        .await?;
    Ok(Json(
        json!({"script": state.agent_manager.install_script(&settings), "link": state.agent_manager.install_link(&settings)}),
    ))
}

/// Sends new CA certificates to the agents. Python agents need this; Conclave's agents receive them in heartbeat
/// responses.
async fn replace_certificates(State(state): State<RestState>, body: Body) -> Result<Json<Object>, ApiError> {
    let is_bundle = body
        .flag("bundle")?
        .ok_or_else(|| ApiError::bad_request("bundle is missing"))?;
    let current_ca = if is_bundle {
        state.cluster.ca_certificate()
    } else {
        String::new()
    };
    let new_ca = |name: &str| {
        let Some(pem) = body.string(name)? else { return Ok(None) };
        conclave_net::CaBundle::new(pem).map_err(|error| ApiError::bad_request(format!("{name}: {error}")))?;
        Ok::<_, ApiError>(Some(format!("{pem}\n{current_ca}")))
    };
    let kwargs = &json!({"new_manager_ca": new_ca("manager_ca_cert")?, "new_broker_ca": new_ca("broker_ca_cert")?});
    let agent_manager = &state.agent_manager;
    let sent = futures::stream::iter(state.store.agent_accounts().await?).map(|[queue, ..]| async move {
        let agent = AgentRow {
            name: queue.clone(),
            queue,
            ..AgentRow::default()
        };
        let sent = agent_manager
            .run_service_task(&agent, "replace-ca-certs", kwargs.clone(), Duration::from_secs(10))
            .await;
        usize::from(
            sent.inspect_err(|error| tracing::warn!(%error, "failed to send the new CA certificates to an agent"))
                .is_ok(),
        )
    });
    let updated: Vec<usize> = sent.buffer_unordered(32).collect().await;
    Ok(Json(json!({"number_of_updated_agents": updated.iter().sum::<usize>()})))
}
