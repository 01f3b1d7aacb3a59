//! Lists the nodes in the format of Prometheus's HTTP service discovery.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::{IntoResponse, Json, Response};
use conclave_cluster_state::NodeRecord;
use conclave_net::host_port;
use http::StatusCode;
use serde::Serialize;

use crate::StatusApi;

/// One node, as a target group of Prometheus.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetGroup {
    /// The node's address and status port.
    targets: Vec<String>,
    /// `__meta_conclave_node` and `__meta_conclave_cluster_id`, for relabelling.
    labels: BTreeMap<String, String>,
}

impl TargetGroup {
    /// Only meta labels are set, because a target's label `node` would displace that of the metrics.
    pub(crate) fn new(cluster_id: &str, name: &str, target: String) -> Self {
        Self {
            targets: vec![target],
            labels: BTreeMap::from([
                ("__meta_conclave_cluster_id".to_owned(), cluster_id.to_owned()),
                ("__meta_conclave_node".to_owned(), name.to_owned()),
            ]),
        }
    }
}

/// Lists the nodes that are down too, so that Prometheus reports them.
pub(crate) async fn targets(State(api): State<StatusApi>) -> Response {
    let state = api.consensus.state().borrow().clone();
    let has_caught_up = state.nodes().contains_key(&api.consensus.me());
    let Some(cluster) = state.facts().filter(|_| has_caught_up) else {
        // Prometheus keeps its last list after an error, but would adopt an incomplete one.
        return (StatusCode::SERVICE_UNAVAILABLE, "this node does not know the members").into_response();
    };
    let group = |node: &NodeRecord| {
        let target = host_port(&node.address, node.ports.status);
        TargetGroup::new(&cluster.cluster_id, &node.name, target)
    };
    let groups: Vec<TargetGroup> = state.nodes().values().map(group).collect();
    Json(groups).into_response()
}
