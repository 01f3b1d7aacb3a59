//! The Cloudify 4.x `/cluster` routes (docs/reference/cfy.md#cfy-4x), which manage the members and the active node.
//!
//! In 4.x, managers were installed first and then formed into a cluster through the API. In Conclave, a node belongs to
//! a cluster before its manager starts. Requests to bootstrap or join a cluster are therefore rejected, with a message
//! that names the command to use.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::list::{query_pairs, unpaginated};
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::Text;
use crate::route_table::Routes;
use crate::state::{NodeView, Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/cluster", "cluster_status_get", state)
        .put("/cluster", "cluster_start_or_join", bootstrap)
        .fields(Text, &["host_ip", "node_name"])
        .body_kind(BodyKind::OpenFields)
        .patch("/cluster", "cluster_config_update", update)
        .fields(Text, &["master"])
        .body_kind(BodyKind::OpenFields)
        .get("/cluster/nodes", "cluster_node_list", nodes)
        .get("/cluster/nodes/{name}", "cluster_node_get", node)
        .put("/cluster/nodes/{name}", "cluster_node_validate", invite)
        .fields(Text, &["host_ip", "node_name"])
        .body_kind(BodyKind::OpenFields)
        .patch("/cluster/nodes/{name}", "cluster_node_config_update", node_update)
        .body_kind(BodyKind::OpenFields)
        .delete("/cluster/nodes/{name}", "cluster_node_remove", remove)
}

/// The fields of the cluster state. The last two are only returned if `_include` names them.
const STATE_FIELDS: [&str; 4] = ["initialized", "consul", "error", "logs"];
const DEFAULT_FIELD_COUNT: usize = 2;

async fn state(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let params = query_pairs(query.as_deref());
    let parameter = |name: &str| {
        let found = params.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    };
    let fields: Vec<&str> = parameter("_include").map_or(STATE_FIELDS[..DEFAULT_FIELD_COUNT].to_vec(), |list| {
        list.split(',').collect()
    });
    Ok(Json(render_state(&state, &fields, parameter("since"))?))
}

/// Returns the requested fields of the cluster state.
fn render_state(state: &RestState, fields: &[&str], since: Option<&str>) -> Result<Object, ApiError> {
    let field = |name: &&str| {
        let value = match *name {
            "initialized" => Value::Bool(true),
            "consul" => json!({"leader": state.cluster.leader_address()}),
            // An error that makes a node unfit for its cluster stops its manager, so a running member never has one.
            "error" => Value::Null,
            "logs" => state
                .cluster
                .log(since)
                .into_iter()
                .map(|line| json!({"message": line.text, "timestamp": line.at, "cursor": line.cursor}))
                .collect(),
            other => {
                let message = format!("there is no field {other}; the fields are {}", STATE_FIELDS.join(", "));
                return Err(ApiError::new(
                    StatusCode::BAD_REQUEST,
                    "no_such_include_field_error",
                    message,
                ));
            }
        };
        Ok(((*name).to_owned(), value))
    };
    let object: Map<String, Value> = fields.iter().map(field).collect::<Result<_, _>>()?;
    Ok(Value::Object(object))
}

fn default_state(state: &RestState) -> Result<Json<Object>, ApiError> {
    Ok(Json(render_state(state, &STATE_FIELDS[..DEFAULT_FIELD_COUNT], None)?))
}

async fn bootstrap(Json(body): Json<Value>) -> Result<Json<Object>, ApiError> {
    required_string(&body, "host_ip")?;
    required_string(&body, "node_name")?;
    Err(ApiError::conflict(
        "This manager is already a member of a cluster. Use `conclave cluster init` to create a cluster, or \
         `conclave cluster join --token TOKEN --peer HOST:PORT` to join one, before the node's manager starts",
    ))
}

async fn update(State(state): State<RestState>, Json(body): Json<Value>) -> Result<Json<Object>, ApiError> {
    let settings = settings(&body)?;
    if let Some(unknown) = settings.keys().find(|key| *key != "master") {
        return Err(ApiError::illegal_action(format!(
            "The cluster setting {unknown:?} is not supported. Only `master`, which switches the active node, can \
             be set here; other settings are in each node's configuration file"
        )));
    }
    if let Some(master) = settings.get("master") {
        let name = master
            .as_str()
            .ok_or_else(|| ApiError::bad_request("master: a node's name is expected"))?;
        switch_active_node(&state, name).await?;
    }
    default_state(&state)
}

async fn switch_active_node(state: &RestState, name: &str) -> Result<(), ApiError> {
    let node = find_node(state, name).await?;
    if !node.online {
        return Err(ApiError::illegal_action(format!(
            "{name} is offline and cannot be the active node: {}",
            node.failures.join("; ")
        )));
    }
    Ok(state.cluster.make_active(name).await?)
}

async fn nodes(State(state): State<RestState>) -> Json<Object> {
    unpaginated(state.cluster.nodes().await.iter().map(render_node).collect())
}

async fn node(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    Ok(Json(render_node_with_options(&find_node(&state, &name).await?)))
}

async fn invite(
    State(state): State<RestState>,
    Path(name): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let (address, body_name) = (required_string(&body, "host_ip")?, required_string(&body, "node_name")?);
    if body_name != name {
        return Err(ApiError::bad_request(format!(
            "node_name: {body_name:?} does not match {name:?} in the path"
        )));
    }
    let members = state.cluster.nodes().await;
    if let Some(existing) = members.iter().find(|node| node.name == name || node.address == address) {
        return Err(ApiError::conflict(format!(
            "{} at {} is in the cluster already; choose another name and address, or remove that node first",
            existing.name, existing.address
        )));
    }
    let invitation = state.cluster.invite().await?;
    Ok(Json(json!({
        "name": name, "id": name, "host_ip": address, "public_ip": null, "master": false, "online": false,
        "initialized": false, "remote_database": false,
        "checks": {"consul": false, "services": false, "database": false, "heartbeat": false},
        "credentials": invitation.token, "required": {"peer": invitation.peer},
    })))
}

async fn node_update(
    State(state): State<RestState>,
    Path(name): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let node = find_node(&state, &name).await?;
    if let Some(option) = settings(&body)?.keys().next() {
        return Err(ApiError::illegal_action(format!(
            "The node option {option:?} is not supported. A node reads its settings from its configuration file at \
             startup; `conclave cluster status` shows its state"
        )));
    }
    Ok(Json(render_node_with_options(&node)))
}

async fn remove(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    Ok(Json(render_node(&remove_node(&state, &name).await?)))
}

pub(super) async fn remove_node(state: &RestState, name: &str) -> Result<NodeView, ApiError> {
    let node = find_node(state, name).await?;
    if node.is_leader {
        return Err(ApiError::illegal_action(format!(
            "{name} is the active node: make another one active first, with `cfy cluster set-active` or `conclave cluster \
             set-active`"
        )));
    }
    state.cluster.remove(name).await?;
    Ok(node)
}

async fn find_node(state: &RestState, name: &str) -> Result<NodeView, ApiError> {
    let nodes = state.cluster.nodes().await;
    let found = nodes.iter().find(|node| node.name == name).cloned();
    found.ok_or_else(|| {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        ApiError::not_found(format!("no node is named {name:?}; the nodes are {}", names.join(", ")))
    })
}

fn render_node(node: &NodeView) -> Value {
    json!({
        "name": node.name, "id": node.name, "host_ip": node.address, "public_ip": node.address, "master": node.is_leader,
        "online": node.online, "initialized": true, "remote_database": false,
        "checks": {
            "consul": node.checks.raft, "services": node.checks.services, "database": node.checks.database,
            "heartbeat": node.checks.heartbeat,
        },
    })
}

/// Renders a node with the 4.x options. They have no effect here, but clients read all of them.
fn render_node_with_options(node: &NodeView) -> Value {
    let mut object = render_node(node);
    object["options"] = json!({"check_ttl_multiplier": null, "check_fail_fast": null, "consul_raft_multiplier": null});
    object
}

fn required_string<'b>(body: &'b Value, key: &str) -> Result<&'b str, ApiError> {
    let found = body[key].as_str().filter(|text| !text.is_empty());
    found.ok_or_else(|| ApiError::bad_request(format!("{key} is missing from json request body")))
}

/// Returns the settings in a request body, ignoring null values.
fn settings(body: &Value) -> Result<Map<String, Value>, ApiError> {
    let object = body
        .as_object()
        .ok_or_else(|| ApiError::bad_request("a JSON object is expected"))?;
    let present = object.iter().filter(|(_, value)| !value.is_null());
    Ok(present.map(|(key, value)| (key.clone(), value.clone())).collect())
}
