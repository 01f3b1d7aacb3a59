//! The checks of the responding node (docs/reference/consul.md#services-and-checks).

use conclave_cluster_state::consul::{
    CheckKind, CheckStatus, ConsulCommand, Registration, SERF_HEALTH, truncate_output,
};
use serde_json::Map;

use super::catalog::reject_filter;
use super::error::ApiError;
use super::fields::{Fields, object};
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::{Api, registration, rows};
use crate::expiry::Timer;

pub(super) async fn list(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read_own_node(request, |request, view| {
        let mut checks_by_id = Map::new();
        if let Some(node) = view.node(&request.own_node) {
            // The built-in `serfHealth` check is omitted, because no client registered it.
            let registered = node.checks.values().filter(|check| *check.id != *SERF_HEALTH);
            checks_by_id.extend(registered.map(|check| (check.id.to_string(), rows::check(&node, check))));
        }
        request.json(&checks_by_id)
    })
    .await
}

pub(super) async fn register(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body = object(&request.body)?;
    let check = registration::agent_check(&Fields::new(&body))?;
    let node = match &check.service_id {
        Some(service) => api.holder_of_service(request, service).await?,
        None => request.own_node.clone(),
    };
    let registration = Registration {
        node,
        facts: None,
        service: None,
        checks: vec![check],
        replace_checks: false,
    };
    api.propose(request, ConsulCommand::Register(Box::new(registration)))
        .await?;
    Ok(ApiResponse::empty())
}

pub(super) async fn deregister(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let command = ConsulCommand::Deregister {
        node: api.holder_of_check(request, &request.path_suffix).await?,
        service: None,
        check: Some(request.path_suffix.clone()),
    };
    api.propose(request, command).await?;
    Ok(ApiResponse::empty())
}

pub(super) async fn pass(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    report(api, request, CheckStatus::Passing, note(request)).await
}

pub(super) async fn warn(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    report(api, request, CheckStatus::Warning, note(request)).await
}

pub(super) async fn fail(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    report(api, request, CheckStatus::Critical, note(request)).await
}

fn note(request: &ApiRequest) -> String {
    request.value("note").unwrap_or_default().to_owned()
}

pub(super) async fn update(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body = object(&request.body)?;
    let fields = Fields::new(&body);
    let text = fields.string_or_empty("Status")?;
    let malformed = |()| ApiError::BadRequest(format!("Invalid check status: '{text}'"));
    let status = text.parse().map_err(malformed)?;
    report(api, request, status, fields.string_or_empty("Output")?).await
}

/// Records the result of a TTL check. The result is written to the Raft log only if it changed. Unless it is critical,
/// the TTL is also renewed on the leader.
async fn report(api: &Api, request: &ApiRequest, status: CheckStatus, output: String) -> Result<ApiResponse, ApiError> {
    let id = request.path_suffix.as_str();
    // This read is linearizable, which matters because the TTL may have expired since the result that this node has.
    let node = api.holder_of_check(request, id).await?;
    let state = api.state();
    let holder = state.consul().services().node(&node);
    let found = holder.and_then(|holder| Some((holder, holder.checks.get(id)?)));
    let Some((holder, check)) = found.filter(|(_, check)| matches!(check.definition.kind, CheckKind::Ttl { .. }))
    else {
        return Err(ApiError::Failed(format!("CheckID {id:?} does not have associated TTL")));
    };
    if !request.caller.may_write() || !request.caller.has_check(holder, check) {
        return Err(ApiError::PermissionDenied);
    }
    let output = truncate_output(output);
    if check.status != status || check.output != output {
        let command = ConsulCommand::UpdateCheck {
            node: node.clone(),
            check: id.to_owned(),
            status,
            output,
        };
        api.propose(request, command).await?;
    }
    if status != CheckStatus::Critical {
        api.renewer.renew(&Timer::Check(node.into(), id.into())).await?;
    }
    Ok(ApiResponse::empty())
}
