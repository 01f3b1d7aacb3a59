//! The shapes of the API's versions 1 and 2 (docs/reference/rest-api.md#versions).

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use serde_json::{Value, json};

use crate::error::ApiError;

/// Those of version 1, which have neither an envelope nor pages.
const LISTS: [&str; 6] = [
    "/blueprints",
    "/deployments",
    "/deployment-modifications",
    "/executions",
    "/nodes",
    "/node-instances",
];

/// The oldest clients ask for these, and for the lists, without a version.
const UNVERSIONED: [&str; 9] = [
    "/evaluate",
    "/events",
    "/provider",
    "/search",
    "/snapshots",
    "/status",
    "/summary",
    "/tokens",
    "/version",
];

/// Leads them to version 1.
pub(crate) async fn without_version(method: Method, uri: Uri) -> Result<Redirect, ApiError> {
    let is_below = |known: &&str| {
        uri.path()
            .strip_prefix(known)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    match uri.path_and_query() {
        Some(address) if LISTS.iter().chain(&UNVERSIONED).any(is_below) => {
            Ok(Redirect::temporary(&format!("/api/v1{address}")))
        }
        _ => Err(crate::unserved::unknown_path(&method, &uri)),
    }
}

pub(crate) async fn reshape(State(version): State<u8>, mut request: Request, next: Next) -> Result<Response, ApiError> {
    let shape: fn(Value) -> Value = match request.uri().path() {
        _ if request.method() != Method::GET => return Ok(next.run(request).await),
        "/status" => status,
        "/events" => events,
        path if version == 1 && LISTS.contains(&path) => {
            let whole = format!(
                "{path}?{}&_get_all_results=true",
                request.uri().query().unwrap_or_default()
            );
            *request.uri_mut() = whole.parse().map_err(|_| ApiError::bad("the query is too long"))?;
            |mut list| list["items"].take()
        }
        _ => return Ok(next.run(request).await),
    };
    let response = next.run(request).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    let body = to_bytes(response.into_body(), usize::MAX)
        .await
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let reshaped = conclave_runtime::compute(move || {
        serde_json::from_slice(&body).map(|answer| Json(shape(answer)).into_response())
    });
    reshaped.await?.map_err(|error| ApiError::internal(error.to_string()))
}

/// It is answered with 200 only when all services are well.
fn status(answer: Value) -> Value {
    let names = answer["services"]
        .as_object()
        .into_iter()
        .flat_map(|services| services.keys());
    json!({"status": "running", "services": names.map(|name| json!({"display_name": name, "instances": [{"state": "running"}]})).collect::<Value>()})
}

fn events(mut list: Value) -> Value {
    for event in list["items"].as_array_mut().into_iter().flatten() {
        let fields = [
            "deployment_id",
            "execution_id",
            "workflow_id",
            "operation",
            "node_name",
            "source_id",
            "target_id",
        ]
        .map(|name| (name, name));
        let fields = fields
            .into_iter()
            .chain([("node_id", "node_instance_id"), ("task_error_causes", "error_causes")]);
        event["context"] = fields.map(|(name, field)| (name, event[field].clone())).collect();
        event["message"] = json!({"text": event["message"], "arguments": null});
        event["@timestamp"] = event["timestamp"].clone();
    }
    list
}
