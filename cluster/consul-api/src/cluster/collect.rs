//! Requests a report from every node and combines the reports into the cluster status.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeRecord};
use conclave_consensus::Consensus;
use conclave_runtime::clock;
use futures::future::join_all;

use super::clock_skew::{ClockReading, skews};
use super::{ClusterStatus, Health, LeaderStatus, NodeReport, NodeStatus};

/// Timeout for a node's report. Nodes respond from memory, so a slower response indicates a problem that should be
/// shown.
const REPORT_TIMEOUT: Duration = Duration::from_millis(800);

/// Returns the current status of the cluster as this node sees it. Takes at most the report timeout.
pub async fn collect(consensus: &Consensus) -> ClusterStatus {
    let state: Arc<ClusterState> = Arc::clone(&consensus.state().borrow());
    let leadership = consensus.leadership().borrow().clone();
    let records: Vec<NodeRecord> = state.nodes().values().cloned().collect();
    let reports = join_all(records.iter().map(|record| async {
        let sent_at = clock::now();
        let response = report(consensus, record).await;
        let remote_time = response.as_ref().ok().map(|report| report.clock);
        let reading = remote_time.map(|remote_time| ClockReading {
            sent_at,
            remote_time,
            received_at: clock::now(),
        });
        (response, reading)
    }))
    .await;
    let me = consensus.me();
    let (reports, readings): (Vec<_>, Vec<_>) = reports.into_iter().unzip();
    let nodes: Vec<NodeStatus> = records
        .iter()
        .zip(reports)
        .zip(skews(&readings))
        .map(|((record, response), skew)| NodeStatus::from_report(record, response, skew, record.id == me))
        .collect();
    let name_of = |id| {
        records
            .iter()
            .find(|record| record.id == id)
            .map(|record| record.name.clone())
    };
    let config = state.database().replication_config.clone();
    let has_primary = nodes.iter().any(|node| match &config {
        Some(config) => node.id == config.primary && is_database_healthy(node.report.as_ref()),
        None => is_external(node.report.as_ref()) && is_database_healthy(node.report.as_ref()),
    });
    let mut status = ClusterStatus {
        cluster_id: state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default(),
        status: Health::Healthy,
        answered_by: name_of(me).unwrap_or_else(|| format!("node {me}")),
        minority: !leadership.has_quorum,
        leader: leadership
            .leader
            .and_then(|id| name_of(id).map(|name| LeaderStatus { id, name })),
        term: leadership.term,
        database: config,
        files_version: state.files().version(),
        causes: Vec::new(),
        nodes,
    };
    status.compute_health(has_primary);
    status
}

/// Returns whether the node uses an external database. There is then no replication configuration, and any node that
/// can reach the database can serve requests.
fn is_external(report: Option<&NodeReport>) -> bool {
    report
        .and_then(|report| report.parts.get("postgres"))
        .is_some_and(|component| component.details["role"] == "external")
}

fn is_database_healthy(report: Option<&NodeReport>) -> bool {
    report
        .and_then(|report| report.parts.get("postgres"))
        .is_some_and(|component| component.healthy)
}

async fn report(consensus: &Consensus, record: &NodeRecord) -> Result<NodeReport, String> {
    let response = tokio::time::timeout(REPORT_TIMEOUT, consensus.report_of(record.id))
        .await
        .map_err(|_| format!("did not respond within {} ms", REPORT_TIMEOUT.as_millis()))?
        .map_err(|error| error.to_string())?;
    serde_json::from_value(response).map_err(|error| format!("its report cannot be read: {error}"))
}
