//! Presents the cluster's assessment in the format of Cloudify's `/cluster-status`. It decides nothing itself.

use conclave_model::{ClusterService, Health, JsonObject, ServiceNode, Status};
use conclave_status::{Cause, ClusterStatus, NodeStatus, RunningDrill, Service};

use crate::cluster::CLOUDIFY_VERSION;

pub fn cloudify_status(status: &ClusterStatus, is_database_external: bool) -> Status<ClusterService> {
    let names = [
        ("manager", Service::Manager),
        ("db", Service::Database),
        ("broker", Service::Broker),
    ];
    let named_service = |(name, service): (&str, Service)| {
        let assessed = status.service(service);
        let named_node = |node: &NodeStatus| (node.name.clone(), service_node(status, service, node));
        let view = ClusterService {
            status: cloudify_health(assessed.health),
            is_external: service == Service::Database && is_database_external,
            failures: describe(status, &assessed.causes),
            nodes: status.nodes.iter().map(named_node).collect(),
        };
        (name.to_owned(), view)
    };
    Status {
        status: cloudify_health(Some(status.status)),
        services: names.map(named_service).into(),
    }
}

fn service_node(status: &ClusterStatus, service: Service, node: &NodeStatus) -> ServiceNode {
    let assessed = status.service_on(service, node);
    ServiceNode {
        status: cloudify_health(assessed.health),
        private_ip: node.address.clone(),
        public_ip: node.address.clone(),
        version: CLOUDIFY_VERSION.into(),
        failures: describe(status, &assessed.causes),
        services: JsonObject::new(),
        metrics: Vec::new(),
    }
}

fn cloudify_health(health: Option<conclave_status::Health>) -> Health {
    match health {
        Some(conclave_status::Health::Healthy) => Health::Ok,
        Some(conclave_status::Health::Degraded) => Health::Degraded,
        Some(conclave_status::Health::Unavailable) => Health::Fail,
        None => Health::Unknown,
    }
}

/// Describes the causes, and then a running drill, because this format has no other place for one.
fn describe(status: &ClusterStatus, causes: &[&Cause]) -> Vec<String> {
    let describe_cause = |cause: &&Cause| format!("{}: {}", cause.what, cause.why);
    let drill = status.drill.as_ref().filter(|_| !causes.is_empty());
    causes
        .iter()
        .map(describe_cause)
        .chain(drill.map(RunningDrill::describe))
        .collect()
}
