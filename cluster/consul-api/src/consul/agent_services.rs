//! The services of the responding node (docs/reference/consul.md#services-and-checks).
//!
//! They are stored in the replicated catalog under this node's name, so they survive a restart of the process.

use conclave_cluster_state::consul::{
    CONSUL_SERVICE, CheckDefinition, CheckSpec, CheckStatus, ConsulCommand, Registration,
};
use http::StatusCode;
use serde_json::{Map, Value, json};

use super::catalog::reject_filter;
use super::error::ApiError;
use super::fields::{Fields, object};
use super::health::with_checks;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::view::View;
use super::{Api, registration, rows};

/// Prefix of the ID of the check that maintenance mode adds to a service. The service ID follows it.
const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
/// The ID of the check that maintenance mode adds to the node.
const NODE_MAINTENANCE: &str = "_node_maintenance";
const DEFAULT_MAINTENANCE_REASON: &str =
    "Maintenance mode is enabled for this service, but no reason was provided. This is a default message.";

pub(super) async fn list(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read_own_node(request, |request, view| {
        let node = view.node(&request.own_node);
        let services = node.iter().flat_map(|node| node.services.iter());
        // The built-in `consul` service is omitted, because no client registered it.
        let registered = services.filter(|(id, _)| &***id != CONSUL_SERVICE);
        let services_by_id: Map<_, _> = registered
            .map(|(id, service)| (id.to_string(), agent_service_row(service)))
            .collect();
        request.json(&services_by_id)
    })
    .await
}

/// Formats a service for the agent endpoints, without the fields that only the catalog has.
fn agent_service_row(service: &conclave_cluster_state::consul::Service) -> Value {
    let mut row = rows::service(service);
    if let Some(fields) = row.as_object_mut() {
        for catalog_field in ["Proxy", "Connect", "CreateIndex", "ModifyIndex"] {
            fields.shift_remove(catalog_field);
        }
        fields.insert("Datacenter".into(), super::DATACENTER.into());
    }
    row
}

pub(super) async fn get_service(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    api.read_own_node(request, render_service).await
}

fn render_service(request: &ApiRequest, view: &View<'_>) -> Result<ApiResponse, ApiError> {
    let node = view.node(&request.own_node);
    let service = node
        .as_ref()
        .and_then(|node| node.services.get(request.path_suffix.as_str()));
    let unknown = || ApiError::NotFound(format!("unknown service ID: {}", request.path_suffix));
    let mut row = agent_service_row(service.ok_or_else(unknown)?);
    let hash = conclave_net::sha256_hex(row.to_string().as_bytes());
    let hash = hash.get(..16).unwrap_or_default().to_owned();
    if let Some(fields) = row.as_object_mut() {
        fields.insert("ContentHash".into(), hash.as_str().into());
    }
    Ok(request.json(&row)?.with_header("x-consul-contenthash", &hash))
}

pub(super) async fn register(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body = object(&request.body)?;
    let fields = Fields::new(&body);
    let service = registration::agent_service(&fields)?;
    let checks = registration::service_checks(&fields, &service)?;
    let registration = Registration {
        node: request.own_node.clone(),
        facts: None,
        service: Some(service),
        checks,
        replace_checks: request.has("replace-existing-checks"),
    };
    api.propose(request, ConsulCommand::Register(Box::new(registration)))
        .await?;
    Ok(ApiResponse::empty())
}

pub(super) async fn deregister(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let command = ConsulCommand::Deregister {
        node: api.holder_of_service(request, &request.path_suffix).await?,
        service: Some(request.path_suffix.clone()),
        check: None,
    };
    api.propose(request, command).await?;
    Ok(ApiResponse::empty())
}

pub(super) async fn maintenance(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    if request.path_suffix.is_empty() {
        return Err(ApiError::BadRequest("Missing service ID".into()));
    }
    let holder = api.holder_of_service(request, &request.path_suffix).await?;
    let node = api.state().consul().services().node(&holder).cloned();
    if !node.is_some_and(|node| node.services.contains_key(request.path_suffix.as_str())) {
        return Err(ApiError::NotFound(format!(
            "No service registered with ID {:?}",
            request.path_suffix
        )));
    }
    set_maintenance(
        api,
        request,
        holder,
        format!("{SERVICE_MAINTENANCE_PREFIX}{}", request.path_suffix),
        Some(request.path_suffix.clone()),
    )
    .await
}

pub(super) async fn node_maintenance(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    set_maintenance(api, request, request.own_node.clone(), NODE_MAINTENANCE.into(), None).await
}

async fn set_maintenance(
    api: &Api,
    request: &ApiRequest,
    node: String,
    id: String,
    service_id: Option<String>,
) -> Result<ApiResponse, ApiError> {
    let missing = || ApiError::BadRequest("Missing value for enable".into());
    let enable = match request.value("enable") {
        None => return Err(missing()),
        Some(_) => request
            .bool_param("enable")
            .ok_or_else(|| ApiError::BadRequest("Invalid value for enable".into()))?,
    };
    let command = if enable {
        let reason = request
            .value("reason")
            .filter(|reason| !reason.is_empty())
            .unwrap_or(DEFAULT_MAINTENANCE_REASON);
        let check = CheckSpec {
            id,
            name: if service_id.is_some() {
                "Service Maintenance Mode"
            } else {
                "Node Maintenance Mode"
            }
            .into(),
            notes: reason.to_owned(),
            status: Some(CheckStatus::Critical),
            output: String::new(),
            service_id,
            definition: CheckDefinition::default(),
        };
        ConsulCommand::Register(Box::new(Registration {
            node,
            facts: None,
            service: None,
            checks: vec![check],
            replace_checks: false,
        }))
    } else {
        ConsulCommand::Deregister {
            node,
            service: None,
            check: Some(id),
        }
    };
    api.propose(request, command).await?;
    Ok(ApiResponse::empty())
}

fn status_code(status: CheckStatus) -> StatusCode {
    match status {
        CheckStatus::Passing => StatusCode::OK,
        CheckStatus::Warning => StatusCode::TOO_MANY_REQUESTS,
        CheckStatus::Critical => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn health_rows(
    request: &ApiRequest,
    view: &View<'_>,
    is_selected: impl Fn(&conclave_cluster_state::consul::Service) -> bool,
) -> Vec<(CheckStatus, Value)> {
    let node = view.node(&request.own_node);
    let services = node
        .iter()
        .flat_map(|node| node.services.values().map(move |service| (node, service)));
    with_checks(services.filter(|(_, service)| is_selected(service)))
        .map(|instance| {
            let status = instance.worst_status();
            let service = agent_service_row(instance.service);
            let row = json!({"AggregatedStatus": status.as_str(), "Service": service, "Checks": instance.check_rows()});
            (status, row)
        })
        .collect()
}

/// Responds with only the status string if the request has `?format=text`, which load balancers use. Otherwise responds
/// with `body` as JSON.
fn health_response(request: &ApiRequest, status: &str, body: &Value) -> Result<ApiResponse, ApiError> {
    if request.value("format") == Some("text") {
        return Ok(ApiResponse::with_content_type(
            "text/plain; charset=utf-8",
            status.to_owned(),
        ));
    }
    request.json(body)
}

pub(super) async fn health_by_id(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    api.read_own_node(request, render_health_by_id).await
}

fn render_health_by_id(request: &ApiRequest, view: &View<'_>) -> Result<ApiResponse, ApiError> {
    let rows = health_rows(request, view, |service| service.spec.id == request.path_suffix);
    let Some((status, row)) = rows.into_iter().next() else {
        let reason = format!("ServiceId {} not found", request.path_suffix);
        let body = json!({"AggregatedStatus": "critical", "Service": null, "Checks": null});
        return Ok(health_response(request, &reason, &body)?
            .with_status(StatusCode::NOT_FOUND)
            .with_header("x-consul-reason", &reason));
    };
    Ok(health_response(request, status.as_str(), &row)?
        .with_status(status_code(status))
        .with_header("x-consul-reason", status.as_str()))
}

pub(super) async fn health_by_name(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    api.read_own_node(request, render_health_by_name).await
}

fn render_health_by_name(request: &ApiRequest, view: &View<'_>) -> Result<ApiResponse, ApiError> {
    let rows = health_rows(request, view, |service| service.spec.name == request.path_suffix);
    let Some(status) = rows.iter().map(|(status, _)| *status).max() else {
        let reason = format!("ServiceName {} Not Found", request.path_suffix);
        return Ok(health_response(request, &reason, &json!([]))?
            .with_status(StatusCode::NOT_FOUND)
            .with_header("x-consul-reason", &reason));
    };
    let rows: Vec<Value> = rows.into_iter().map(|(_, row)| row).collect();
    Ok(health_response(request, status.as_str(), &rows.into())?
        .with_status(status_code(status))
        .with_header("x-consul-reason", status.as_str()))
}
