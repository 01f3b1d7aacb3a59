//! `/v1/health/…` (docs/reference/consul.md#catalog-and-health).

use std::collections::HashMap;
use std::sync::Arc;

use conclave_cluster_state::consul::{CatalogNode, Check, CheckStatus, Service};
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
        for instance in with_checks(instances.filter(|(node, _)| has_meta(request, node))) {
            let checks = instance.checks.iter().filter(|check| check.service_id.is_some());
            entries.extend(checks.map(|check| rows::check(instance.node, check)));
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
    let matching = instances.filter(|(node, service)| has_meta(request, node) && has_tags(request, &service.spec.tags));
    let row = |instance: CheckedInstance<'_>| {
        let node = rows::node(instance.node);
        json!({"Node": node, "Service": rows::service(instance.service), "Checks": instance.check_rows()})
    };
    with_checks(matching)
        .filter(|instance| !passing || instance.worst_status() == CheckStatus::Passing)
        .map(row)
        .collect()
}

/// An instance of a service, with its own checks and those of its node.
pub(super) struct CheckedInstance<'a> {
    node: &'a CatalogNode,
    pub(super) service: &'a Service,
    checks: Vec<&'a Arc<Check>>,
}

impl CheckedInstance<'_> {
    pub(super) fn worst_status(&self) -> CheckStatus {
        let statuses = self.checks.iter().map(|check| check.status);
        statuses.max().unwrap_or(CheckStatus::Passing)
    }

    pub(super) fn check_rows(&self) -> Vec<Value> {
        self.checks.iter().map(|check| rows::check(self.node, check)).collect()
    }
}

/// Finds the checks of instances. It reads the checks of each node once, so its cost is linear.
pub(super) fn with_checks<'a>(
    instances: impl Iterator<Item = (&'a Arc<CatalogNode>, &'a Arc<Service>)>,
) -> impl Iterator<Item = CheckedInstance<'a>> {
    let mut by_node = HashMap::new();
    instances.map(move |(node, service)| {
        let checks = by_node.entry(&node.name).or_insert_with(|| node.checks_by_service());
        CheckedInstance {
            node,
            service,
            checks: checks.of(&service.spec.id),
        }
    })
}
