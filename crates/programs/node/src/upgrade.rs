//! Reports this node's version, finalizes an upgrade on the leader, and carries out a finalization on every node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_cluster_state::settings::{CLUSTER_VERSION, NODE_VERSION, UPGRADE_HELD};
use conclave_cluster_state::{ClusterState, UNVERSIONED};
use conclave_config::NodeConfig;
use conclave_consensus::Consensus;
use conclave_net::NodeIdentity;
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_status::Health;
use conclave_status_api::StatusCollector;
use conclave_store::{SchemaRelease, Store};
use conclave_types::PREVIOUS_CLUSTER_VERSION;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the migrations of this node's build.
pub(crate) fn schema_release(config: &NodeConfig) -> Result<SchemaRelease> {
    let release = SchemaRelease::current();
    match &config.testing.successor {
        Some(next) => Ok(release.successor(&next.migration, &next.final_migration)?),
        None => Ok(release),
    }
}

/// Keeps this build from opening the data of an older release while another node still runs one.
pub(crate) async fn check_running_members(data_dir: &Path, identity: &NodeIdentity) -> Result<()> {
    if crate::data_dir::read_format(data_dir)? < PREVIOUS_CLUSTER_VERSION {
        conclave_consensus::refuse_older_members(data_dir, identity).await?;
    }
    Ok(())
}

/// Resolves when the cluster has been finalized to a version that this node does not support, and explains that.
pub(crate) async fn wait_until_outdated(consensus: &Consensus, supported: u32) -> String {
    let mut state = consensus.state();
    let is_outdated = |state: &std::sync::Arc<ClusterState>| state.cluster_version() > supported;
    let found = state.wait_for(is_outdated).await.map(|state| state.cluster_version());
    let Ok(version) = found else {
        // Raft has stopped, which is reported as a critical failure.
        return std::future::pending().await;
    };
    format!(
        "the cluster has been finalized to version {version}, and this conclave supports only version {supported}: \
         install the release that the other nodes run"
    )
}

pub(crate) struct UpgradeDriver {
    pub(crate) release: SchemaRelease,
    pub(crate) data_dir: PathBuf,
    pub(crate) consensus: Consensus,
    pub(crate) status: StatusCollector,
    pub(crate) store: Store,
    pub(crate) schema: watch::Receiver<bool>,
}

struct UpgradeJob {
    driver: UpgradeDriver,
    /// The last cluster version whose finalization this node has carried out.
    carried_out: u32,
}

impl Work for UpgradeJob {
    async fn round(&mut self) -> RoundResult {
        self.driver.step(&mut self.carried_out).await?;
        Ok(Round::Done)
    }
}

impl UpgradeDriver {
    pub(crate) fn start(self, tasks: &Tasks) {
        let has_quorum = Condition::watch(self.consensus.leadership(), |leadership| leadership.has_quorum);
        // A node whose migrations have failed does not count as upgraded.
        let job = Job::new("cluster version")
            .every(CHECK_INTERVAL)
            .needs(&self.schema)
            .only_while(has_quorum);
        let work = UpgradeJob {
            driver: self,
            carried_out: UNVERSIONED,
        };
        tasks.spawn_job(job, work);
    }

    async fn step(&self, carried_out: &mut u32) -> Result<()> {
        let state = self.consensus.state().borrow().clone();
        let leadership = self.consensus.leadership().borrow().clone();
        let supported = self.release.version();
        let version = state.cluster_version();
        if version > supported {
            return Ok(());
        }
        // A node that is catching up passes through the earlier versions of its cluster.
        if state.skips_a_release() && self.consensus.linearizable().await?.skips_a_release() {
            // This build does not keep the formats of that version.
            crate::data_dir::raise_format(&self.data_dir, supported)?;
            if state.is_upgrade_held() {
                tracing::info!("ending the hold of the upgrade, because it cannot be rolled back");
                let ending = self.consensus.propose(UPGRADE_HELD.clear());
                ending.await.context("end the hold of the upgrade")?;
            }
        }
        let me = self.consensus.me();
        if state.node_version(me) != supported {
            let report = NODE_VERSION.of(me).put(&supported);
            self.consensus
                .propose(report)
                .await
                .context("report this node's version")?;
        }
        if version > *carried_out {
            crate::data_dir::raise_format(&self.data_dir, version)?;
            let finalizing = self.store.schema_finalize(&self.release, version);
            progress::allow(progress::LONG_ROUND, finalizing).await?;
            *carried_out = version;
        }
        if let Some(next) = state.version_to_finalize().filter(|_| leadership.is_leader) {
            self.finalize(next, state.can_roll_back()).await?;
        }
        Ok(())
    }

    async fn finalize(&self, version: u32, can_roll_back: bool) -> Result<()> {
        // A node that has just gone back may not have stored that yet, so each one is asked.
        let status = self.status.status().await;
        // A release that does not work must keep its way back.
        let are_all_healthy = status.nodes.iter().all(|node| node.status == Health::Healthy);
        if status.nodes_without_version(version).is_empty() && (are_all_healthy || !can_roll_back) {
            tracing::info!(version, "all nodes are upgraded; finalizing the upgrade");
            let finalization = CLUSTER_VERSION.put(&version);
            self.consensus
                .propose(finalization)
                .await
                .context("finalize the upgrade")?;
        }
        Ok(())
    }
}
