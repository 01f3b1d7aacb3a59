//! `/cluster`, as 4.x knew it (docs/reference/cfy.md#cfy-4x): who is a member, who is the active one.
//!
//! There, managers were installed first and made into a cluster through their API. Here a node belongs to a cluster before
//! its manager starts, so what founds and joins is refused, and says which command does it.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::list::{pairs, whole};
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::{NodeView, Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/cluster", "cluster_status_get", state)
        .put("/cluster", "cluster_start_or_join", found)
        .takes(Text, &["host_ip", "node_name"])
        .content(Content::MoreFields)
        .patch("/cluster", "cluster_config_update", update)
        .takes(Text, &["master"])
        .content(Content::MoreFields)
        .get("/cluster/nodes", "cluster_node_list", nodes)
        .get("/cluster/nodes/{name}", "cluster_node_get", node)
        .put("/cluster/nodes/{name}", "cluster_node_validate", invite)
        .takes(Text, &["host_ip", "node_name"])
        .content(Content::MoreFields)
        .patch("/cluster/nodes/{name}", "cluster_node_config_update", node_update)
        .content(Content::MoreFields)
        .delete("/cluster/nodes/{name}", "cluster_node_remove", remove)
}

/// What a state consists of. The last two are shown to those alone who ask for them.
const FIELDS: [&str; 4] = ["initialized", "consul", "error", "logs"];
const SHOWN_UNASKED: usize = 2;

async fn state(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let asked = pairs(query.as_deref());
    let named = |name: &str| {
        let found = asked.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    };
    let fields: Vec<&str> =
        named("_include").map_or(FIELDS[..SHOWN_UNASKED].to_vec(), |list| list.split(',').collect());
    Ok(Json(shown(&state, &fields, named("since"))?))
}

/// The fields of the cluster's state that are asked for.
fn shown(state: &RestState, fields: &[&str], since: Option<&str>) -> Result<Object, ApiError> {
    let field = |name: &&str| {
        let value = match *name {
            "initialized" => Value::Bool(true),
            "consul" => json!({"leader": state.cluster.leader_address()}),
            // What makes a node unfit for its cluster ends its manager: no member has such an error.
            "error" => Value::Null,
            "logs" => state
                .cluster
                .log(since)
                .into_iter()
                .map(|line| json!({"message": line.text, "timestamp": line.at, "cursor": line.cursor}))
                .collect(),
            other => {
                let message = format!("there is no field {other}; the fields are {}", FIELDS.join(", "));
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

fn as_usual(state: &RestState) -> Result<Json<Object>, ApiError> {
    Ok(Json(shown(state, &FIELDS[..SHOWN_UNASKED], None)?))
}

async fn found(Json(body): Json<Value>) -> Result<Json<Object>, ApiError> {
    required(&body, "host_ip")?;
    required(&body, "node_name")?;
    Err(ApiError::conflict(
        "This manager is already a member of a cluster. Use `conclave cluster init` to create a cluster, or \
         `conclave cluster join --token TOKEN --peer HOST:PORT` to join one, before the node's manager starts",
    ))
}

async fn update(State(state): State<RestState>, Json(body): Json<Value>) -> Result<Json<Object>, ApiError> {
    let settings = settings(&body)?;
    if let Some(unknown) = settings.keys().find(|key| *key != "master") {
        return Err(ApiError::illegal(format!(
            "The cluster setting {unknown:?} is not supported. Only `master`, which switches the active node, can \
             be set here; other settings are in each node's configuration file"
        )));
    }
    if let Some(wanted) = settings.get("master") {
        let name = wanted
            .as_str()
            .ok_or_else(|| ApiError::bad("master: a node's name is expected"))?;
        hand_over(&state, name).await?;
    }
    as_usual(&state)
}

async fn hand_over(state: &RestState, name: &str) -> Result<(), ApiError> {
    let node = one(state, name).await?;
    if !node.online {
        return Err(ApiError::illegal(format!(
            "{name} is offline and cannot be the active node: {}",
            node.failures.join("; ")
        )));
    }
    Ok(state.cluster.make_active(name).await?)
}

async fn nodes(State(state): State<RestState>) -> Json<Object> {
    whole(state.cluster.nodes().await.iter().map(member).collect())
}

async fn node(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    Ok(Json(detailed(&one(&state, &name).await?)))
}

async fn invite(
    State(state): State<RestState>,
    Path(name): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let (address, own_name) = (required(&body, "host_ip")?, required(&body, "node_name")?);
    if own_name != name {
        return Err(ApiError::bad(format!(
            "node_name: {own_name:?} does not match {name:?} in the path"
        )));
    }
    let members = state.cluster.nodes().await;
    if let Some(taken) = members.iter().find(|node| node.name == name || node.address == address) {
        return Err(ApiError::conflict(format!(
            "{} at {} is in the cluster already; choose another name and address, or remove that node first",
            taken.name, taken.address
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
    let node = one(&state, &name).await?;
    if let Some(option) = settings(&body)?.keys().next() {
        return Err(ApiError::illegal(format!(
            "The node option {option:?} is not supported. A node reads its settings from its configuration file at \
             startup; `conclave cluster status` shows its state"
        )));
    }
    Ok(Json(detailed(&node)))
}

async fn remove(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    Ok(Json(member(&take_out(&state, &name).await?)))
}

pub(super) async fn take_out(state: &RestState, name: &str) -> Result<NodeView, ApiError> {
    let node = one(state, name).await?;
    if node.leads {
        return Err(ApiError::illegal(format!(
            "{name} is the active node: make another one active first, with `cfy cluster set-active` or `conclave cluster \
             set-active`"
        )));
    }
    state.cluster.remove(name).await?;
    Ok(node)
}

async fn one(state: &RestState, name: &str) -> Result<NodeView, ApiError> {
    let nodes = state.cluster.nodes().await;
    let found = nodes.iter().find(|node| node.name == name).cloned();
    found.ok_or_else(|| {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        ApiError::not_found(format!("no node is named {name:?}; the nodes are {}", names.join(", ")))
    })
}

fn member(node: &NodeView) -> Value {
    json!({
        "name": node.name, "id": node.name, "host_ip": node.address, "public_ip": node.address, "master": node.leads,
        "online": node.online, "initialized": true, "remote_database": false,
        "checks": {
            "consul": node.checks.raft, "services": node.checks.services, "database": node.checks.database,
            "heartbeat": node.checks.heartbeat,
        },
    })
}

/// With the options that 4.x had. None of them means anything here, and clients read them all.
fn detailed(node: &NodeView) -> Value {
    let mut object = member(node);
    object["options"] = json!({"check_ttl_multiplier": null, "check_fail_fast": null, "consul_raft_multiplier": null});
    object
}

fn required<'b>(body: &'b Value, key: &str) -> Result<&'b str, ApiError> {
    let found = body[key].as_str().filter(|text| !text.is_empty());
    found.ok_or_else(|| ApiError::bad(format!("{key} is missing from json request body")))
}

/// The settings that a body gives; null is none.
fn settings(body: &Value) -> Result<Map<String, Value>, ApiError> {
    let object = body
        .as_object()
        .ok_or_else(|| ApiError::bad("a JSON object is expected"))?;
    let given = object.iter().filter(|(_, value)| !value.is_null());
    Ok(given.map(|(key, value)| (key.clone(), value.clone())).collect())
}
