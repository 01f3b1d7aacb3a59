//! Response formats of the legacy API versions before 3.1 (docs/reference/rest-api.md#versions).

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use conclave_runtime::Reservation;
use conclave_services::{Error, Result};
use serde_json::{Value, json};

use crate::error::Rejection;
use crate::request_memory::parsed_size;

/// The lists of version 1, which have no envelope and no pagination.
const V1_LISTS: [&str; 6] = [
    "/blueprints",
    "/deployments",
    "/deployment-modifications",
    "/executions",
    "/nodes",
    "/node-instances",
];

/// Paths that the oldest clients request without a version prefix, in addition to the lists.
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

/// Redirects unversioned requests to version 1.
pub(crate) async fn redirect_unversioned(method: Method, uri: Uri) -> Result<Redirect, Rejection> {
    let matches_prefix = |prefix: &&str| {
        uri.path()
            .strip_prefix(prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    match uri.path_and_query() {
        Some(address) if V1_LISTS.iter().chain(&UNVERSIONED).any(matches_prefix) => {
            Ok(Redirect::temporary(&format!("/api/v1{address}")))
        }
        _ => Err(crate::unsupported::unknown_path(&method, &uri).into()),
    }
}

pub(crate) async fn convert_response(
    State(version): State<u8>,
    mut request: Request,
    next: Next,
) -> Result<Response, Rejection> {
    let convert: fn(Value) -> Value = match request.uri().path() {
        _ if request.method() != Method::GET => return Ok(next.run(request).await),
        "/status" => legacy_status,
        "/events" if version <= 2 => legacy_events,
        path if version == 1 && V1_LISTS.contains(&path) => {
            let unpaginated_uri = format!(
                "{path}?{}&_get_all_results=true",
                request.uri().query().unwrap_or_default()
            );
            *request.uri_mut() = unpaginated_uri
                .parse()
                .map_err(|error| Error::bad_request(format!("invalid query: {error}")))?;
            |mut list| list["items"].take()
        }
        _ => return Ok(next.run(request).await),
    };
    let response = next.run(request).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX)
        .await
        .map_err(|error| Error::internal(error.to_string()))?;
    if let Some(reservation) = parts.extensions.get::<Reservation>() {
        reservation.resize(parsed_size(&body))?;
    }
    let converted = conclave_runtime::compute(move || {
        serde_json::from_slice(&body).map(|value| (parts.extensions, Json(convert(value))).into_response())
    });
    Ok(converted.await??)
}

/// Converts a status response, which only has status 200 if all services are healthy.
fn legacy_status(value: Value) -> Value {
    let names = value["services"]
        .as_object()
        .into_iter()
        .flat_map(|services| services.keys());
    let services: Value = names
        .map(|name| json!({"display_name": name, "instances": [{"state": "running"}]}))
        .collect();
    json!({"status": "running", "services": services})
}

fn legacy_events(mut list: Value) -> Value {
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
