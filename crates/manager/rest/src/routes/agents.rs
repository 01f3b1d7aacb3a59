//! The agents of hosts.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_fleet::FleetError;
use conclave_intake::check_id;
use conclave_secrets::SecretError;
use conclave_store::{AgentChange, AgentRow, Resource};
use futures::StreamExt;
use serde_json::json;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, shape, shown};
use crate::shape::Kind::{Flag, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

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
        .takes(Text, &["manager_ca_cert", "broker_ca_cert"])
        .takes(Flag, &["bundle"])
        .get("/agents/{name}", "agent_get", one)
        .put("/agents/{name}", "agent_create", create)
        .takes(
            Text,
            &["node_instance_id", "state", "ip", "install_method", "system", "version"],
        )
        .takes(Flag, &["create_rabbitmq_user"])
        .patch("/agents/{name}", "agent_update", update)
        .takes(Text, &["state", "system", "version"])
        .post("/agents/{name}/install-script", "agent_create", install_script)
        .takes(Mapping, &["agent_config"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut asked = Asked::read(Resource::AGENTS, caller.scope(), query.as_deref())?;
    for (name, _) in &mut asked.query.equal {
        if ["node_ids", "node_instance_ids", "install_methods"].contains(&name.as_str()) {
            name.pop();
        }
    }
    asked.respond(&state.store, Resource::AGENTS).await
}

/// With its credentials, for who may set it up.
async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    check_id("name", &name)?;
    let Json(mut object) = shown(&state, &caller, Resource::AGENTS, &name, None).await?;
    let may_set_up = caller.may("agent_create").is_ok() && object["tenant_name"] == caller.tenant()?;
    let agent = state
        .store
        .agent_find(object["rabbitmq_exchange"].as_str().unwrap_or_default())
        .await?;
    if let Some(agent) = agent.filter(|_| may_set_up) {
        match state.fleet.setup(&agent).await {
            // It has come from another cluster, and only its host knows its password.
            Err(FleetError::Secret(SecretError::Unreadable(_))) => {}
            setup => {
                let setup = setup?;
                object["rabbitmq_username"] = json!(agent.queue);
                object["rabbitmq_password"] = json!(setup.settings.broker_pass);
                object["setup"] = json!(setup);
            }
        }
    }
    Ok(Json(shape(query.as_deref(), object)?))
}

fn change(body: &Body) -> Result<AgentChange<'_>, ApiError> {
    let state = body.text("state")?;
    if let Some(state) = state.filter(|state| !STATES.contains(state)) {
        return Err(ApiError::bad(format!(
            "Invalid agent state: `{state}`. One of {} is expected",
            STATES.join(", ")
        )));
    }
    Ok(AgentChange {
        state,
        ip: body.text("ip")?,
        system: body.text("system")?,
        version: body.text("version")?,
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
    // Every agent gets an account; its name and password are the manager's choice.
    let (change, reader) = (change(&body)?, caller.reader()?);
    let host = body
        .text("node_instance_id")?
        .ok_or_else(|| ApiError::bad("node_instance_id is missing"))?;
    let given = json!({"name": name, "install_method": body.text("install_method")?});
    let (deployment, config) = state.executor.agent_config(&reader, host, Some(&given)).await?;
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
    let (agent, _) = state.fleet.enrol(&reader.tenant, &deployment, &config).await?;
    state.store.agent_update(&agent.queue, change).await?;
    one(State(state), caller, Path(name), RawQuery(None)).await
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    check_id("name", &name)?;
    let change = change(&body)?;
    caller.own(&state, Resource::AGENTS, &name).await?;
    let Json(agent) = shown(&state, &caller, Resource::AGENTS, &name, None).await?;
    if agent["state"] == "deleted" {
        return Err(ApiError::illegal(format!(
            "agent {name} has been deleted: install a new one"
        )));
    }
    state
        .store
        .agent_update(agent["rabbitmq_exchange"].as_str().unwrap_or_default(), change)
        .await?;
    shown(&state, &caller, Resource::AGENTS, &name, None).await
}

/// Expects a new agent on the host of this name. One that works there is shut out.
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
    let (_, settings) = state.fleet.enrol(&reader.tenant, &deployment, &config).await?;
    Ok(Json(
        json!({"script": state.fleet.install_script(&settings), "link": state.fleet.install_link(&settings)}),
    ))
}

/// Python agents have to be told of new authorities; ours learn of them by their heartbeats.
async fn replace_certificates(State(state): State<RestState>, body: Body) -> Result<Json<Object>, ApiError> {
    let is_bundle = body.flag("bundle")?.ok_or_else(|| ApiError::bad("bundle is missing"))?;
    let present = if is_bundle {
        state.cluster.ca_certificate()
    } else {
        String::new()
    };
    let new = |name: &str| {
        let Some(pem) = body.text(name)? else { return Ok(None) };
        conclave_net::Authorities::new(pem).map_err(|error| ApiError::bad(format!("{name}: {error}")))?;
        Ok::<_, ApiError>(Some(format!("{pem}\n{present}")))
    };
    let kwargs = &json!({"new_manager_ca": new("manager_ca_cert")?, "new_broker_ca": new("broker_ca_cert")?});
    let fleet = &state.fleet;
    let told = futures::stream::iter(state.store.agent_accounts().await?).map(|[queue, ..]| async move {
        let agent = AgentRow {
            name: queue.clone(),
            queue,
            ..AgentRow::default()
        };
        let told = fleet
            .ask(&agent, "replace-ca-certs", kwargs.clone(), Duration::from_secs(10))
            .await;
        usize::from(
            told.inspect_err(|error| tracing::warn!(%error, "failed to send the new CA certificates to an agent"))
                .is_ok(),
        )
    });
    let updated: Vec<usize> = told.buffer_unordered(32).collect().await;
    Ok(Json(json!({"number_of_updated_agents": updated.iter().sum::<usize>()})))
}
