//! Routes for the status of the manager and the cluster (docs/reference/rest-api.md#status).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use conclave_store::Resource;
use serde_json::{Map, Value, json};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{list_resources, paginate, query_flag, query_pairs, select_fields, unpaginated};
use crate::request_schema::JsonKind::{Boolean, Text};
use crate::route_table::{Access, Routes};
use crate::state::{NodeView, Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/version", Access::Open, version)
        .get(
            "/status",
            Access::Handler("status_get", "a node that does not lead may say so first"),
            status,
        )
        .get("/ok", Access::Open, ok)
        .get("/snapshot-status", Access::Open, snapshot_status)
        .get("/ssl", "ssl_get", async || Json(TLS_ENABLED))
        .post("/ssl", "ssl_set", set_ssl)
        .fields(Boolean, &["state"])
        .post("/db-nodes", "cluster_node_config_update", refresh_db_nodes)
        .fields(Text, &["action"])
        .get("/managers", "manager_get", managers)
        .delete("/managers/{name}", "manager_manage", remove)
        .get("/cluster/switches", "cluster_status_get", primary_changes)
        .lists(Resource::SWITCHES)
        .get("/backups", "snapshot_list", backups)
        .get("/brokers", "broker_get", brokers)
        .get("/db-nodes", "db_nodes_get", db_nodes)
        .get("/cluster-status", "cluster_status_get", cluster_status)
}

/// The Cloudify version that is reported to clients.
const CLOUDIFY_VERSION: &str = "7.0.5";

pub(super) async fn version() -> Json<Object> {
    Json(json!({
        "edition": "community", "version": CLOUDIFY_VERSION, "build": env!("CARGO_PKG_VERSION"), "date": null, "commit": null,
        "distribution": "debian", "distro_release": "bookworm",
    }))
}

/// Returns 200 on every node that can serve requests. With `active_only` (the Cloudify 4.x behaviour), all nodes except
/// the leader return 400.
async fn status(State(state): State<RestState>, caller: Result<Caller, ApiError>) -> Result<Response, ApiError> {
    if state.active_only && !state.cluster.is_leader() {
        let message = "This node is not the active manager of the cluster";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, "not_cluster_master", message));
    }
    caller?.authorize("status_get")?;
    let ready = state.store.is_ready().await;
    let (code, status_text) = if ready {
        (StatusCode::OK, "OK")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "Fail")
    };
    let service = |healthy: bool| json!({"status": if healthy { "Active" } else { "Inactive" }, "is_remote": false, "extra_info": {}});
    let services = json!({"Manager": service(true), "PostgreSQL": service(ready)});
    Ok((code, Json(json!({"status": status_text, "services": services}))).into_response())
}

async fn ok(State(state): State<RestState>) -> Response {
    if state.store.is_ready().await {
        Json("OK").into_response()
    } else {
        (StatusCode::INTERNAL_SERVER_ERROR, Json("FAIL")).into_response()
    }
}

/// Reports whether a snapshot is being restored.
async fn snapshot_status(State(state): State<RestState>) -> Result<Json<Object>, ApiError> {
    let status = if state.store.is_restoring().await? {
        "running"
    } else {
        "not-running"
    };
    Ok(Json(json!({"status": status})))
}

const TLS_ENABLED: &str = "SSL enabled";

async fn set_ssl(body: Body) -> Result<Json<&'static str>, ApiError> {
    match body.flag("state")? {
        Some(true) => Ok(Json(TLS_ENABLED)),
        _ => Err(ApiError::illegal_action("state: TLS cannot be disabled")),
    }
}

/// Returns the database nodes. There is nothing to refresh, because the list is always up to date.
async fn refresh_db_nodes(state: State<RestState>, body: Body) -> Result<Json<Object>, ApiError> {
    if body.string("action")? != Some("update") {
        return Err(ApiError::bad_request_as("unknown_action", "action: update is expected"));
    }
    Ok(db_nodes(state).await)
}

fn render_manager(node: &NodeView, ca: &str) -> Value {
    json!({
        "id": node.id, "hostname": node.name, "private_ip": node.address, "public_ip": node.address,
        "version": CLOUDIFY_VERSION, "edition": "community", "distribution": "debian", "distro_release": "bookworm",
        "fs_sync_node_id": node.name, "networks": {"default": node.address}, "last_seen": null,
        "status_report_frequency": null, "ca_cert_content": ca,
    })
}

async fn managers(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let (ca, mut nodes) = (state.cluster.ca_certificate(), state.cluster.nodes().await);
    if let Some((_, hostname)) = query_pairs(query.as_deref())
        .iter()
        .find(|(name, _)| name == "hostname")
    {
        nodes.retain(|node| node.name == *hostname);
    }
    Ok(unpaginated(
        nodes
            .iter()
            .map(|node| select_fields(query.as_deref(), render_manager(node, &ca)))
            .collect::<Result<_, _>>()?,
    ))
}

async fn remove(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    Ok(Json(render_manager(
        &super::cluster_v4::remove_node(&state, &name).await?,
        &state.cluster.ca_certificate(),
    )))
}

async fn primary_changes(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::SWITCHES, query.as_deref()).await
}

async fn backups(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    paginate(state.cluster.backups().await?, "id", query.as_deref())
}

async fn brokers(State(state): State<RestState>) -> Json<Object> {
    let ca = state.cluster.ca_certificate();
    let broker = |view: crate::BrokerView| {
        json!({
            "name": view.name, "host": view.address, "management_host": view.address, "port": view.port, "username": null,
            "password": null, "params": {}, "networks": {"default": view.address}, "is_external": false,
            "ca_cert_content": ca,
        })
    };
    unpaginated(state.cluster.brokers().into_iter().map(broker).collect())
}

async fn db_nodes(State(state): State<RestState>) -> Json<Object> {
    let render = |node: &NodeView| json!({"name": node.name, "host": node.address, "is_external": false});
    unpaginated(state.cluster.nodes().await.iter().map(render).collect())
}

async fn cluster_status(State(state): State<RestState>, RawQuery(query): RawQuery) -> Response {
    let nodes = state.cluster.nodes().await;
    let service = service_status(&nodes);
    let status = service["status"].clone();
    if query_flag(query.as_deref(), "summary") {
        let code = if status == "Fail" {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::OK
        };
        return (code, Json(json!({"status": status, "services": {}}))).into_response();
    }
    let services = json!({"manager": service, "db": service, "broker": service});
    Json(json!({"status": status, "services": services})).into_response()
}

/// Returns the status of a service. Every node runs all three services, so their health is the health of the nodes.
fn service_status(nodes: &[NodeView]) -> Value {
    let healthy = nodes.iter().filter(|node| node.failures.is_empty()).count();
    let status = match healthy {
        all if all == nodes.len() => "OK",
        some if some > nodes.len() / 2 => "Degraded",
        _ => "Fail",
    };
    let rendered: Map<String, Value> = nodes
        .iter()
        .map(|node| {
            let state = if node.failures.is_empty() { "OK" } else { "Fail" };
            let view = json!({
                "status": state, "private_ip": node.address, "public_ip": node.address, "version": CLOUDIFY_VERSION,
                "failures": node.failures, "services": {}, "metrics": [],
            });
            (node.name.clone(), view)
        })
        .collect();
    json!({"status": status, "is_external": false, "nodes": rendered})
}
