//! Requests a report from every node and combines the reports into the cluster status.

use std::sync::Arc;

use conclave_cluster_state::database::ChangeKind;
use conclave_cluster_state::{ClusterState, NodeRecord};
use conclave_consensus::{Consensus, is_failover_paused};
use conclave_runtime::{FailureTimeout, clock};
use futures::future::join_all;

use super::assess::Assessment;
use super::clock_skew::{ClockReading, skews};
use super::history::Head;
use super::{ClusterStatus, Health, LeaderStatus, NodeReport, NodeStatus};

/// Timeout for a node's report. Nodes respond from memory, so a slower response indicates a problem that should be
/// shown.
const REPORT_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(800);

/// How long a request waits for a leader, so that a leadership transfer does not appear as an outage.
const ELECTION_WAIT: FailureTimeout = FailureTimeout::from_millis(300);

/// Returns the current status of the cluster as this node sees it. It does not wait for a node that is down.
pub async fn collect(consensus: &Consensus) -> ClusterStatus {
    let mut changes = consensus.leadership();
    let elected = changes.wait_for(|leadership| leadership.has_quorum);
    let _elected_or_timed_out = tokio::time::timeout(ELECTION_WAIT.get(), elected).await.map(drop);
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
    let mut status = ClusterStatus {
        cluster_id: state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default(),
        status: Health::Healthy,
        answered_by: name_of(me).unwrap_or_else(|| format!("node {me}")),
        minority: !leadership.has_quorum,
        failure_tolerance: 0,
        failover_paused: is_failover_paused(&state),
        leader: leadership
            .leader
            .filter(|_| leadership.has_quorum)
            .and_then(|id| name_of(id).map(|name| LeaderStatus { id, name })),
        term: leadership.term,
        database: state.database().replication_config.clone(),
        files_version: state.files().version(),
        causes: Vec::new(),
        nodes,
    };
    // A switchover may have begun or ended while the reports were being collected.
    let assessment = Assessment {
        voters: consensus.voters(),
        is_switching_over: is_switching_over(&state) || is_switching_over(&consensus.state().borrow()),
    };
    assessment.apply_to(&mut status);
    set_start_times(&mut status, &state);
    status
}

fn is_switching_over(state: &ClusterState) -> bool {
    let change = state.database().change.as_ref();
    // An upgrade of PostgreSQL pauses writes for longer than clients wait.
    change.is_some_and(|change| matches!(change.kind, ChangeKind::Switchover(_)) && change.upgrade.is_none())
}

/// Gives each cause that has no start time of its own the time from the history, which is the same on all nodes.
fn set_start_times(status: &mut ClusterStatus, state: &ClusterState) {
    let (head, now) = (Head::read(state), clock::now());
    let node_causes = status.nodes.iter_mut().flat_map(|node| &mut node.causes);
    for cause in status.causes.iter_mut().chain(node_causes) {
        cause.since = cause.since.or_else(|| head.recorded.start_of(cause)).or(Some(now));
    }
}

async fn report(consensus: &Consensus, record: &NodeRecord) -> Result<NodeReport, String> {
    let response = tokio::time::timeout(REPORT_TIMEOUT.get(), consensus.report_of(record.id))
        .await
        .map_err(|_| format!("did not respond within {} ms", REPORT_TIMEOUT.get().as_millis()))?
        .map_err(|error| error.to_string())?;
    serde_json::from_value(response).map_err(|error| format!("its report cannot be read: {error}"))
}
