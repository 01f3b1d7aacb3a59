//! Starts this node's member of the Raft group.

use std::path::PathBuf;
use std::sync::Arc;

use conclave_cluster_state::RequestId;
use conclave_net::{NodeIdentity, PeerConnector};
use conclave_runtime::{Tasks, clock, timeout_scale};
use openraft::{BasicNode, Config, SnapshotPolicy};
use tokio::sync::Semaphore;

use crate::certificates::CertificateRenewer;
use crate::compaction::{CompactionPolicy, RETAINED_ENTRIES};
use crate::guard::Guard;
use crate::handle::ReportSource;
use crate::irreversible::StepQueue;
use crate::log_store::LogStore;
use crate::lost_entries::KeptLogs;
use crate::member::{self, Member, MemberComponents, Storage};
use crate::members_only::{MembersOnly, members_only};
use crate::network::{ChannelCache, GrpcNetwork};
use crate::offload::Offload;
use crate::peers::GrpcPeers;
use crate::server::{Service, router};
use crate::snapshot::SnapshotStore;
use crate::timings::Timings;
use crate::{Consensus, ConsensusError, addresses, bootstrap, repair};

/// Preset of Raft timers whose values were measured together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Heartbeat 75 ms, election timeout 150–300 ms. An unresponsive leader is replaced in about half a second.
    Lan,
    /// Heartbeat 100 ms, election timeout 300–600 ms. Failover takes about a second. This suits busy machines and slow
    /// disks.
    Cautious,
}

/// Options for [`start`].
pub struct StartOptions {
    /// The node's data directory. Raft's files are stored in its `raft/` subdirectory.
    pub data_dir: PathBuf,
    pub identity: NodeIdentity,
    /// `host:port` at which other members reach this node.
    pub peer_address: String,
    /// Raft timers, which determine how quickly a failed leader is replaced.
    pub profile: Profile,
    /// Callback that returns this node's health report.
    pub report: ReportSource,
}

/// Starts Raft from the data on disk. The returned [`Routes`] serve port 8300, and other crates add their services with
/// [`Routes::merge`].
///
/// # Errors
/// Fails if the files cannot be read or Raft does not start.
pub async fn start(options: StartOptions, tasks: &Tasks) -> Result<(Consensus, Routes), ConsensusError> {
    let channels = ChannelCache::new(PeerConnector::new(&options.identity)?);
    let kept_logs = KeptLogs::open(options.data_dir.clone(), options.identity.name.clone()).await;
    let kept_logs = kept_logs.map_err(ConsensusError::storage("keep the lost Raft entries"))?;
    let storage = open_or_repair(&options).await?;
    let restored = kept_logs
        .restore_term(storage.log.clone(), options.identity.node_id)
        .await;
    restored.map_err(ConsensusError::storage("save the Raft term"))?;
    kept_logs.clone().watch(options.data_dir.clone(), tasks);
    let (_, process) = uuid::Uuid::new_v4().as_u64_pair();
    let guard = Guard::new(process, storage.log.clone());
    let timings = Timings::default();
    let member = member::start(
        MemberComponents {
            node_id: options.identity.node_id,
            config: config(options.profile, &options.identity.cluster_id)?,
            network: GrpcNetwork {
                channels: channels.clone(),
                guard: guard.clone(),
                timings: timings.clone(),
            },
            peers: Arc::new(GrpcPeers::new(channels, tasks)),
            storage,
            guard,
            data_dir: Some(options.data_dir.clone()),
            kept_logs,
            offload: Offload::Threads,
            policy: CompactionPolicy::default(),
            stamp_source: Arc::new(|| (RequestId(uuid::Uuid::now_v7()), clock::now())),
            report: Arc::clone(&options.report),
            timings,
        },
        tasks,
    )
    .await?;
    bootstrap_if_pending(&member, &options, tasks).await?;
    let member_list_writer =
        repair::maintain_members_file(member.consensus.clone(), options.data_dir.clone(), tasks.shutdown());
    let dir = bootstrap::identity_dir(&options.data_dir);
    let moves = addresses::synchronize(options.identity.clone(), dir.clone(), member.consensus.clone());
    let shutdown = tasks.shutdown();
    tasks.spawn("address book", async move { shutdown.run_until(moves).await });
    tasks.spawn("member list writer", member_list_writer);
    CertificateRenewer::start(options.identity.clone(), dir, member.consensus.clone(), tasks);
    StepQueue::start(member.consensus.clone(), &options.data_dir, tasks);
    let member_check = MembersOnly::new(&options.identity.cluster_id, member.consensus.state());
    let consensus = member.consensus.clone();
    let service = Service {
        member,
        identity: options.identity,
        shutdown: tasks.shutdown(),
        report: options.report,
        unknown_token_permits: Semaphore::new(1),
    };
    Ok((
        consensus,
        Routes {
            router: router(service),
            member_check,
        },
    ))
}

async fn open_or_repair(options: &StartOptions) -> Result<Storage, ConsensusError> {
    let dir = options.data_dir.join("raft");
    let damage = match open_storage(dir.clone()).await {
        Err(ConsensusError::Damaged(damage)) => damage,
        opened => return opened,
    };
    let quarantine_dir = repair::quarantine_raft_dir(&options.data_dir, &options.identity, &damage).await;
    let quarantine_dir = quarantine_dir
        .map_err(|reason| ConsensusError::Damaged(format!("{damage}; automatic repair failed ({reason})")))?;
    tracing::warn!(
        damage,
        aside = %quarantine_dir.display(),
        "this node's Raft state is damaged; fetching a fresh copy from the other nodes"
    );
    open_storage(dir).await
}

/// Opens the snapshot store and the Raft log, and starts the log writer thread.
async fn open_storage(dir: PathBuf) -> Result<Storage, ConsensusError> {
    let opening = Offload::Threads.run("raft-open", move || {
        let disk: Arc<dyn conclave_wal::Disk> = Arc::new(conclave_wal::OsDisk);
        let (snapshots, current) = SnapshotStore::open(Arc::clone(&disk), &dir, true)?;
        let (log, writer) = LogStore::open(disk, &dir.join("log"), conclave_wal::Options::default())?;
        writer.run_on_thread()?;
        Ok(Storage {
            log,
            snapshots,
            current,
        })
    });
    opening.await.map_err(ConsensusError::from_open_error)
}

/// The services on port 8300.
pub struct Routes {
    router: axum::Router,
    member_check: MembersOnly,
}

impl Routes {
    /// Adds services from other crates. Like Raft's own services, they accept only current members.
    #[must_use]
    pub fn merge(mut self, other: axum::Router) -> Self {
        self.router = self.router.merge(other.reset_fallback());
        self
    }

    /// Returns the combined router, with the middleware that rejects non-members.
    pub fn into_router(self) -> axum::Router {
        self.router
            .layer(axum::middleware::from_fn_with_state(self.member_check, members_only))
    }
}

pub(crate) fn config(profile: Profile, cluster_id: &str) -> Result<Config, ConsensusError> {
    let (heartbeat_interval, election_timeout_min, election_timeout_max) = match profile {
        Profile::Lan => (75, 150, 300),
        Profile::Cautious => (100, 300, 600),
    };
    let scale = u64::from(timeout_scale());
    let config = Config {
        cluster_name: cluster_id.to_owned(),
        heartbeat_interval: heartbeat_interval * scale,
        election_timeout_min: election_timeout_min * scale,
        election_timeout_max: election_timeout_max * scale,
        enable_pre_vote: Some(true),
        backoff: Some("50ms 100ms ..200ms".into()),
        // A former leader would start an election before the guard has admitted it.
        enable_leader_restore: Some(false),
        // The guard enables elections once this node is admitted.
        enable_elect: false,
        // A member may return with a shorter log after a restore from a machine image or an automatic repair. The
        // leader then resends the missing entries.
        allow_log_reversion: Some(true),
        // The `compaction` module triggers snapshots.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: RETAINED_ENTRIES,
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| ConsensusError::Setup(format!("raft configuration: {error}")))
}

/// Initializes a single-node group and proposes the command that creates the cluster, if this is the first start after
/// bootstrap.
async fn bootstrap_if_pending(member: &Member, options: &StartOptions, tasks: &Tasks) -> Result<(), ConsensusError> {
    let raft = &member.raft;
    let consensus = &member.consensus;
    let Some(proposal) = bootstrap::pending_proposal(&options.data_dir)? else {
        return Ok(());
    };
    let storage = |reason: String| ConsensusError::Storage {
        what: "initialize the cluster",
        kind: None,
        reason,
    };
    if !raft
        .is_initialized()
        .await
        .map_err(|error| storage(error.to_string()))?
    {
        let members = [(options.identity.node_id, BasicNode::new(&options.peer_address))];
        raft.initialize(std::collections::BTreeMap::from(members))
            .await
            .map_err(|error| storage(error.to_string()))?;
    }
    let consensus = consensus.clone();
    let data_dir = options.data_dir.clone();
    tasks.spawn("founding", async move {
        match consensus.propose_request(&proposal).await {
            Ok(_) | Err(ConsensusError::Rejected(_)) => bootstrap::remove_bootstrap_file(&data_dir),
            Err(error) => tracing::error!(%error, "failed to initialize the cluster; the next start will retry"),
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cautious_profile_doubles_the_election_timeouts() {
        let lan = config(Profile::Lan, "test").unwrap();
        let cautious = config(Profile::Cautious, "test").unwrap();
        assert_eq!(cautious.election_timeout_min, 2 * lan.election_timeout_min);
        assert_eq!(cautious.election_timeout_max, 2 * lan.election_timeout_max);
    }
}
