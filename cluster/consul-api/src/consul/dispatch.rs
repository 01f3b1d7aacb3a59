//! Routes requests to their handlers.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};

use super::access::Caller;
use super::error::ApiError;
use super::request::{ApiRequest, parse_query, token};
use super::response::ApiResponse;
use super::routes::{Endpoint, RouteMatch, find_route};
use super::{
    Api, DATACENTER, acl, agent, agent_checks, agent_services, catalog, health, kv, operator, session, snapshot,
    status, txn,
};
use crate::watch::Topic;

/// Timeout for the body of a request, which may be a snapshot of 1 GiB.
const BODY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(600);

/// Handles a request to the Consul API.
pub(crate) async fn handle(State(api): State<Arc<Api>>, request: Request) -> Response {
    api.metrics.record_request();
    let Some(route) = find_route(request.uri().path()) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let method = request.method().clone();
    let endpoint = route
        .methods
        .iter()
        .find(|(route_method, _)| *route_method == method)
        .map(|(_, endpoint)| *endpoint);
    let Some(endpoint) = endpoint else {
        return options_or_method_not_allowed(&route, &method);
    };
    let path_suffix = route.path_suffix.to_owned();
    api_response(&api, endpoint, request, &path_suffix)
        .await
        .unwrap_or_else(IntoResponse::into_response)
}

fn options_or_method_not_allowed(route: &RouteMatch<'_>, method: &Method) -> Response {
    let methods = route.methods.iter().map(|(route_method, _)| route_method.as_str());
    let allowed: Vec<&str> = std::iter::once("OPTIONS").chain(methods).collect();
    let mut response = if method == Method::OPTIONS {
        StatusCode::OK.into_response()
    } else {
        let text = format!("method {method} not allowed");
        (StatusCode::METHOD_NOT_ALLOWED, text).into_response()
    };
    if let Ok(allowed) = HeaderValue::from_str(&allowed.join(",")) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
    response
}

async fn api_response(
    api: &Api,
    endpoint: Endpoint,
    request: Request,
    path_suffix: &str,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = parse_query(&parts)?;
    let caller = identify(api, &parts, &query).await?;
    if !caller.has(endpoint.required_access()) {
        return Err(ApiError::PermissionDenied);
    }
    let request = Request::from_parts(parts, body);
    // A snapshot is held in memory, so a node reads one at a time.
    let is_busy = |_| ApiError::Failed("another snapshot is being restored: retry later".into());
    let _only_restore = match endpoint {
        Endpoint::SnapshotRestore => Some(api.snapshot_restore.try_lock().map_err(is_busy)?),
        _ => None,
    };
    let reading = ApiRequest::read(
        request,
        path_suffix,
        query,
        caller,
        api.node_name(),
        endpoint.max_body_bytes(),
    );
    let api_request = tokio::time::timeout(BODY_TIMEOUT, reading).await;
    let api_request = api_request.map_err(|_| ApiError::BadRequest("timed out reading the request body".into()))??;
    if api_request
        .value("dc")
        .is_some_and(|dc| !dc.is_empty() && dc != DATACENTER)
    {
        return Err(ApiError::OtherDatacenter);
    }
    let change = operator::member_change(api, endpoint, &api_request);
    let mut response = match dispatch(api, endpoint, &api_request).await {
        Ok(response) => response.compressed_for(&api_request).into_response(),
        Err(error) => error.into_response(),
    };
    if let Some(change) = change {
        response.extensions_mut().insert(change);
    }
    Ok(response)
}

async fn identify(api: &Api, parts: &Parts, query: &[(String, String)]) -> Result<Caller, ApiError> {
    let authorize = || {
        api.access
            .authorize(&api.state(), token(&parts.headers, query), parts.extensions.get())
    };
    match authorize() {
        // The token may have been created through another node a moment ago.
        Err(ApiError::UnknownToken) if api.barrier.wait().await.is_ok() => authorize(),
        outcome => outcome,
    }
}

async fn dispatch(api: &Api, endpoint: Endpoint, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    match endpoint {
        Endpoint::KvGet => kv::get(api, request).await,
        Endpoint::KvPut => kv::put(api, request).await,
        Endpoint::KvDelete => kv::delete(api, request).await,
        Endpoint::Txn => txn::put(api, request).await,
        Endpoint::SessionCreate => session::create(api, request).await,
        Endpoint::SessionDestroy => session::destroy(api, request).await,
        Endpoint::SessionRenew => session::renew(api, request).await,
        Endpoint::SessionInfo => session::info(api, request).await,
        Endpoint::SessionList => session::list(api, request).await,
        Endpoint::SessionNode => session::list_for_node(api, request).await,
        Endpoint::StatusLeader => status::leader(api, request),
        Endpoint::StatusPeers => status::peers(api, request),
        Endpoint::AgentSelf => agent::agent_self(api, request),
        Endpoint::AgentMembers => agent::members(api, request),
        Endpoint::AgentVersion => agent::version(request),
        Endpoint::AgentMetrics => agent::metrics(api, request).await,
        Endpoint::AgentMembership => agent::reject_membership(request),
        Endpoint::AgentReload => Ok(agent::reload()),
        Endpoint::AgentMaintenance => agent_services::node_maintenance(api, request).await,
        Endpoint::AgentServices => agent_services::list(api, request).await,
        Endpoint::AgentService => agent_services::get_service(api, request).await,
        Endpoint::ServiceRegister => agent_services::register(api, request).await,
        Endpoint::ServiceDeregister => agent_services::deregister(api, request).await,
        Endpoint::ServiceMaintenance => agent_services::maintenance(api, request).await,
        Endpoint::ServiceHealthById => agent_services::health_by_id(api, request).await,
        Endpoint::ServiceHealthByName => agent_services::health_by_name(api, request).await,
        Endpoint::AgentChecks => agent_checks::list(api, request).await,
        Endpoint::CheckRegister => agent_checks::register(api, request).await,
        Endpoint::CheckDeregister => agent_checks::deregister(api, request).await,
        Endpoint::CheckPass => agent_checks::pass(api, request).await,
        Endpoint::CheckWarn => agent_checks::warn(api, request).await,
        Endpoint::CheckFail => agent_checks::fail(api, request).await,
        Endpoint::CheckUpdate => agent_checks::update(api, request).await,
        Endpoint::Datacenters => catalog::datacenters(request),
        Endpoint::CatalogNodes => catalog::nodes(api, request).await,
        Endpoint::CatalogServices => catalog::services(api, request).await,
        Endpoint::CatalogService => catalog::service(api, request).await,
        Endpoint::CatalogNode => catalog::node(api, request).await,
        Endpoint::CatalogRegister => catalog::register(api, request).await,
        Endpoint::CatalogDeregister => catalog::deregister(api, request).await,
        Endpoint::HealthNode => health::node_checks(api, request).await,
        Endpoint::HealthChecks => health::service_checks(api, request).await,
        Endpoint::HealthState => health::state(api, request).await,
        Endpoint::HealthService => health::service(api, request).await,
        Endpoint::RaftConfiguration => operator::configuration(api, request).await,
        Endpoint::RaftRemovePeer => operator::remove_peer(api, request).await,
        Endpoint::RaftTransferLeader => operator::transfer_leader(api, request).await,
        Endpoint::AutopilotHealth => operator::autopilot_health(api, request).await,
        Endpoint::AutopilotConfiguration => operator::autopilot_configuration(request),
        Endpoint::SnapshotSave => snapshot::save(api, request).await,
        Endpoint::SnapshotRestore => snapshot::restore(api, request).await,
        Endpoint::TokenSelf => acl::token_self(api, request),
        Endpoint::Acl => acl::reject(),
        // Clients probe these endpoints. The features are not supported, so the lists are empty.
        Endpoint::EmptyList => {
            api.read(request, Topic::Nothing, |request, _| request.json(&[(); 0]))
                .await
        }
    }
}
