//! Presents the cluster's assessment as the values of Consul's autopilot. It decides nothing itself.

use std::collections::BTreeSet;

use conclave_cluster_state::NodeId;
use conclave_status::{ClusterStatus, Health, NodeStatus, Service};

/// The values that `/v1/operator/autopilot/health` and the metrics `consul_autopilot_*` share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Autopilot {
    pub is_healthy: bool,
    pub failure_tolerance: usize,
    pub healthy_servers: BTreeSet<NodeId>,
}

impl Autopilot {
    pub fn of(status: &ClusterStatus) -> Self {
        let is_healthy = |node: &&NodeStatus| status.service_on(Service::Consul, node).health == Some(Health::Healthy);
        Self {
            is_healthy: status.service(Service::Consul).health == Some(Health::Healthy),
            failure_tolerance: status.failure_tolerance,
            healthy_servers: status.nodes.iter().filter(is_healthy).map(|node| node.id).collect(),
        }
    }
}
