//! `/v1/health/…` (docs/reference/consul.md#catalog-and-health).

use conclave_cluster_state::consul::{CatalogNode, CheckStatus, ConsulState, Service};
use serde_json::{Value, json};

use super::catalog::{has_meta, has_tags, reject_filter};
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::{Api, rows};
use crate::watch::Topic;

pub(super) async fn node_checks(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    let name = request.path_suffix.as_str();
    api.read(
        request,
        Topic::Node(name.to_owned()),
        |state| state.services().index_of_node(name),
        |state| {
            let node = state.services().node(name);
            let checks = node
                .into_iter()
                .flat_map(|node| node.checks.values().map(|check| rows::check(node, check)));
            request.json(&checks.collect::<Vec<_>>())
        },
    )
    .await
}

pub(super) async fn service_checks(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    let name = request.path_suffix.as_str();
    api.read(
        request,
        Topic::Service(name.to_owned()),
        |state| state.services().index_of_service(name),
        |state| {
            let mut entries = Vec::new();
            for (node, service) in state
                .services()
                .instances(name)
                .filter(|(node, _)| has_meta(request, node))
            {
                let checks = node
                    .checks
                    .values()
                    .filter(|check| check.service_id.as_deref() == Some(&service.spec.id));
                entries.extend(checks.map(|check| rows::check(node, check)));
            }
            request.json(&entries)
        },
    )
    .await
}

pub(super) async fn state(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    let requested_status: Option<CheckStatus> = request.path_suffix.parse().ok();
    let any = request.path_suffix == "any";
    api.read(
        request,
        Topic::Checks,
        |state| state.services().checks_index(),
        |state| {
            let mut entries = Vec::new();
            for node in state.services().nodes().values().filter(|node| has_meta(request, node)) {
                let checks = node
                    .checks
                    .values()
                    .filter(|check| any || Some(check.status) == requested_status);
                entries.extend(checks.map(|check| rows::check(node, check)));
            }
            request.json(&entries)
        },
    )
    .await
}

pub(super) async fn service(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    let name = request.path_suffix.as_str();
    let passing = request.has("passing") && request.bool_param("passing") != Some(false);
    api.read(
        request,
        Topic::Service(name.to_owned()),
        |state| state.services().index_of_service(name),
        |state| request.json(&instances(request, state, name, passing)),
    )
    .await
}

fn instances(request: &ApiRequest, state: &ConsulState, name: &str, passing: bool) -> Vec<Value> {
    let instances = state.services().instances(name);
    let matching = instances
        .filter(|(node, service)| has_meta(request, node) && has_tags(request, &service.spec.tags))
        .filter(|(node, service)| !passing || worst_status(node, service) == CheckStatus::Passing);
    matching
        .map(|(node, service)| {
            let checks: Vec<_> = node
                .checks_of(&service.spec.id)
                .map(|check| rows::check(node, check))
                .collect();
            json!({"Node": rows::node(node), "Service": rows::service(service), "Checks": checks})
        })
        .collect()
}

/// Returns the worst status among the checks of a service and its node.
pub(super) fn worst_status(node: &CatalogNode, service: &Service) -> CheckStatus {
    let statuses = node.checks_of(&service.spec.id).map(|check| check.status);
    statuses.max().unwrap_or(CheckStatus::Passing)
}
