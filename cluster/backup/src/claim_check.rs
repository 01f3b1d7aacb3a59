//! Reads the claim once when a node starts, so that a site which returns after a takeover starts no work. A single node
//! also waits until its archiver has found out whether the disk was reverted.
//!
//! While the cluster runs, the primary's node follows the claim in `target_check`. A failover therefore never waits for
//! the target.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::{Consensus, cluster_incarnation};
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Live, Tasks, progress};
use conclave_status::NodeReport;
use conclave_types::TargetRole;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;

use crate::Archive;
use crate::claim::Claim;
use crate::ownership::{self, supersedes};

/// The longest time for which a target that cannot be read keeps production down. Errors are retried until then,
/// because a share or the DNS may come up later than the nodes after a power failure.
const TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the check. The returned flag becomes `true` when this node's cluster state shows the result, and stays so.
pub fn start_claim_check(
    consensus: Consensus,
    archive: Live<Option<Arc<Archive>>>,
    is_database_external: bool,
    tasks: &Tasks,
) -> watch::Receiver<bool> {
    let has_quorum = Condition::watch(consensus.leadership(), |leadership| leadership.has_quorum);
    let job = Job::new("claim check")
        .only_while(has_quorum)
        .backoff(POLL_INTERVAL, RETRY_INTERVAL)
        .quiet();
    let (is_checked, receiver) = watch::channel(false);
    let check = ClaimCheck {
        consensus,
        archive,
        is_database_external,
        has_looked: false,
        superseding_claim: None,
        is_checked,
    };
    tasks.spawn_job(job, check);
    receiver
}

struct ClaimCheck {
    consensus: Consensus,
    archive: Live<Option<Arc<Archive>>>,
    is_database_external: bool,
    has_looked: bool,
    /// The result, which a round that fails to commit it leaves to the next one.
    superseding_claim: Option<Claim>,
    is_checked: watch::Sender<bool>,
}

impl Work for ClaimCheck {
    async fn round(&mut self) -> RoundResult {
        if *self.is_checked.borrow() {
            return Ok(Round::Done);
        }
        let state = self.consensus.linearizable().await?;
        if !self.has_looked {
            self.superseding_claim = progress::allow(TIMEOUT.get(), self.find_superseding_claim(&state)).await;
            self.has_looked = true;
        }
        if let Some(claim) = &self.superseding_claim {
            for command in ownership::commands(&state, claim, &cluster_incarnation(&state))? {
                self.consensus.propose(command).await?;
            }
        }
        // This node must also have applied what another node has found.
        self.consensus.linearizable().await?;
        self.is_checked.send_replace(true);
        Ok(Round::Done)
    }
}

impl ClaimCheck {
    /// Looks at all targets, because a takeover may have reached only one.
    async fn find_superseding_claim(&self, state: &ClusterState) -> Option<Claim> {
        let system_id = state
            .archive_id(self.is_database_external)
            .filter(|_| !state.is_copy())?;
        let roles = TargetRole::ALL
            .into_iter()
            .filter(|role| state.known_target(*role) != Ok(None));
        let mut claims: FuturesUnordered<_> = roles.map(|role| self.read_claim(state, role, &system_id)).collect();
        let owner = cluster_incarnation(state);
        let first_superseding = async {
            while let Some(claim) = claims.next().await {
                if claim.as_ref().is_some_and(|claim| supersedes(claim, state, &owner)) {
                    return claim;
                }
            }
            self.wait_for_comparison(state).await;
            None
        };
        tokio::select! {
            claim = first_superseding => claim,
            () = self.wait_for_ready_peer(state) => None,
            () = tokio::time::sleep(TIMEOUT.get()) => {
                tracing::warn!(
                    "timed out reading the claim in the backup target; starting as the production cluster, and retrying"
                );
                None
            }
        }
    }

    /// The nodes of a larger cluster do not wait, because they restore a reverted disk from each other.
    async fn wait_for_comparison(&self, state: &ClusterState) {
        let has_target = state.known_target(TargetRole::First) != Ok(None);
        if state.nodes().len() > 1 || !has_target {
            return;
        }
        let is_pending = |archive: Arc<Archive>| !archive.has_compared_targets();
        while self.archive.get().is_some_and(is_pending) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Retries until the target responds.
    async fn read_claim(&self, state: &ClusterState, role: TargetRole, system_id: &str) -> Option<Claim> {
        let known = state.known_target(role).ok().flatten();
        loop {
            // The status reports the error of a target that cannot be opened.
            let target = self.archive.get().and_then(|archive| archive.target(role));
            let opened = match target {
                Some(target) => target.for_claim(known.as_ref()).await,
                None => Ok(None),
            };
            let Ok(Some(repository)) = opened else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            match repository.read_claim(system_id).await {
                Ok(claim) => return claim,
                Err(error) => tracing::info!(%error, "failed to read the claim in the backup target; retrying"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// A node reports that it is ready only after its own check, so one check serves the whole cluster.
    async fn wait_for_ready_peer(&self, state: &ClusterState) {
        let me = self.consensus.me();
        let peers = state.nodes().keys().filter(|node| **node != me);
        let mut waits: FuturesUnordered<_> = peers.map(|peer| self.wait_until_ready(*peer)).collect();
        if waits.next().await.is_none() {
            std::future::pending().await
        }
    }

    async fn wait_until_ready(&self, peer: NodeId) {
        loop {
            // A peer that is down or still starting has no report.
            let response = self.consensus.report_of(peer).await.ok();
            let report: Option<NodeReport> = response.and_then(|json| serde_json::from_value(json).ok());
            if report.is_some_and(|report| report.ready) {
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
