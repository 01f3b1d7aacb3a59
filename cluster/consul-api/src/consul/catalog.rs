//! `/v1/catalog/…` (docs/reference/consul.md#catalog-and-health).

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::consul::{CatalogNode, ConsulCommand, Registration};
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::fields::{Fields, object};
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::{Api, DATACENTER, registration, rows};
use crate::watch::Topic;

pub(super) fn datacenters(request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    request.json(&[DATACENTER])
}

/// Rejects `?filter`. Filter expressions are not supported, and an unfiltered response would be wrong.
pub(super) fn reject_filter(request: &ApiRequest) -> Result<(), ApiError> {
    match request.value("filter") {
        None | Some("") => Ok(()),
        Some(_) => Err(ApiError::BadRequest("filter expressions are not supported".into())),
    }
}

/// Returns whether the node matches every `?node-meta=key:value`.
pub(super) fn has_meta(request: &ApiRequest, node: &CatalogNode) -> bool {
    request.values("node-meta").all(|required| {
        let (key, value) = required.split_once(':').unwrap_or((required, ""));
        node.spec.meta.get(key).is_some_and(|actual| actual == value)
    })
}

pub(super) async fn nodes(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::Nodes, |request, view| {
        let nodes = view.nodes().filter(|node| has_meta(request, node));
        request.json(&Vec::from_iter(nodes.map(|node| rows::node(&node))))
    })
    .await
}

pub(super) async fn services(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::Services, |request, view| {
        let nodes: Vec<_> = view.nodes().filter(|node| has_meta(request, node)).collect();
        let mut tags: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for service in nodes.iter().flat_map(|node| node.services.values()) {
            let service_tags = tags.entry(&service.spec.name).or_default();
            service_tags.extend(service.spec.tags.iter().map(String::as_str));
        }
        request.json(&tags)
    })
    .await
}

pub(super) async fn service(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::service(&request.path_suffix), |request, view| {
        let entries: Vec<_> = view
            .instances(&request.path_suffix)
            .filter(|(node, service)| has_meta(request, node) && has_tags(request, &service.spec.tags))
            .map(|(node, service)| rows::catalog_service(node, service))
            .collect();
        request.json(&entries)
    })
    .await
}

/// Returns whether `tags` contains every `?tag=`.
pub(super) fn has_tags(request: &ApiRequest, tags: &[String]) -> bool {
    request
        .values("tag")
        .all(|required| tags.iter().any(|actual| actual.eq_ignore_ascii_case(required)))
}

pub(super) async fn node(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_filter(request)?;
    api.read(request, Topic::Node(request.path_suffix.clone()), |request, view| {
        let Some(node) = view.node(&request.path_suffix) else {
            return request.json(&Value::Null);
        };
        let services = node.services.iter();
        let services: Map<_, _> = services
            .map(|(id, service)| (id.to_string(), rows::service(service)))
            .collect();
        request.json(&json!({"Node": rows::node(&node), "Services": services}))
    })
    .await
}

pub(super) async fn register(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body = object(&request.body)?;
    let fields = Fields::new(&body);
    check_datacenter(&fields)?;
    let node = fields.string_or_empty("Node")?;
    let address = fields.string_or_empty("Address")?;
    let node_exists = api.state().consul().services().node(&node).is_some();
    if node.is_empty() || (address.is_empty() && !node_exists) {
        return Err(ApiError::Failed("Must provide node and address".into()));
    }
    let skip = fields.flag("SkipNodeUpdate")? && node_exists;
    let node_spec = if skip || address.is_empty() {
        None
    } else {
        Some(registration::node(&fields, address)?)
    };
    let service = fields
        .get("Service")
        .map(|service| registration::catalog_service(&Fields::from_value(service)?));
    let service = service.transpose()?;
    let mut checks = Vec::new();
    let single_check = fields.get("Check").into_iter();
    for check in single_check.chain(fields.list("Checks")?.into_iter().flatten()) {
        checks.push(registration::catalog_check(&Fields::from_value(check)?)?);
    }
    let registration = Registration {
        node,
        facts: node_spec,
        service,
        checks,
        replace_checks: false,
    };
    api.propose(request, ConsulCommand::Register(Box::new(registration)))
        .await?;
    request.json(&true)
}

fn check_datacenter(fields: &Fields<'_>) -> Result<(), ApiError> {
    match fields.string("Datacenter")?.as_deref() {
        None | Some("" | DATACENTER) => Ok(()),
        Some(_) => Err(ApiError::OtherDatacenter),
    }
}

pub(super) async fn deregister(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body = object(&request.body)?;
    let fields = Fields::new(&body);
    check_datacenter(&fields)?;
    let node = fields.string_or_empty("Node")?;
    if node.is_empty() {
        return Err(ApiError::Failed("Must provide node".into()));
    }
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    let command = ConsulCommand::Deregister {
        node,
        service: non_empty(fields.string("ServiceID")?),
        check: non_empty(fields.string("CheckID")?),
    };
    api.propose(request, command).await?;
    request.json(&true)
}
