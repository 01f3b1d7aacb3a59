//! `/v1/health/…` (docs/reference/consul.md#catalog-and-health).

use conclave_cluster_state::consul::{CatalogNode, CheckStatus, Service};
use serde_json::{Value, json};

use super::catalog::{has_meta, has_tags, reject_filter};
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::view::View;
use super::{Api, rows};
use crate::watch::Topic;

pub(super) async fn node_checks(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::Node(request.path_suffix.clone()), |request, view| {
        let mut entries = Vec::new();
        if let Some(node) = view.node(&request.path_suffix) {
            entries.extend(node.checks.values().map(|check| rows::check(&node, check)));
        }
        request.json(&entries)
    })
    .await
}

pub(super) async fn service_checks(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::service(&request.path_suffix), |request, view| {
        let mut entries = Vec::new();
        let instances = view.instances(&request.path_suffix);
        for (node, service) in instances.filter(|(node, _)| has_meta(request, node)) {
            let checks = node
                .checks_of(&service.spec.id)
                .filter(|check| check.service_id.is_some());
            entries.extend(checks.map(|check| rows::check(node, check)));
        }
        request.json(&entries)
    })
    .await
}

pub(super) async fn state(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::Checks, |request, view| {
        let requested_status: Option<CheckStatus> = request.path_suffix.parse().ok();
        let any = request.path_suffix == "any";
        let mut entries = Vec::new();
        for node in view.nodes().filter(|node| has_meta(request, node)) {
            let checks = node
                .checks
                .values()
                .filter(|check| any || Some(check.status) == requested_status);
            entries.extend(checks.map(|check| rows::check(&node, check)));
        }
        request.json(&entries)
    })
    .await
}

pub(super) async fn service(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::service(&request.path_suffix), |request, view| {
        request.json(&instances(request, view))
    })
    .await
}

fn instances(request: &ApiRequest, view: &View<'_>) -> Vec<Value> {
    let passing = request.has("passing") && request.bool_param("passing") != Some(false);
    let instances = view.instances(&request.path_suffix);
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
