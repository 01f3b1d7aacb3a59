//! Disaster recovery after the loss of a majority or of all nodes.
//!
//! Both procedures run on a stopped node. They write the state, with a single-node membership, as the node's current
//! snapshot, at a log position after every entry in its log. The change is atomic: a crash before the snapshot is
//! renamed into place changes nothing, and after the rename the change is complete.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_cluster_state::database_identity::DatabaseAcceptance;
use conclave_cluster_state::settings::DATABASE_ACCEPTANCE;
use conclave_cluster_state::{ClusterState, Command, NodeId, NodePorts, NodeRecord, Proposal, RequestId, Response};
use conclave_net::{CaBundle, Credentials, MemberKeys, NodeIdentity, new_key_and_request};
use conclave_runtime::clock;
use conclave_runtime::durable::{self, Durability};
use conclave_wal::{Disk, Options, OsDisk};
use openraft::storage::RaftLogStorage;
use openraft::{BasicNode, EntryPayload, Membership};

use crate::addresses::with_pending_moves;
use crate::bootstrap::{ensure_no_identity, identity_dir, pending_proposal};
use crate::evidence::contact;
use crate::key_generations::NodeCertificates;
use crate::log_store::{LogStore, intact_entries};
use crate::offload::Offload;
use crate::snapshot::SnapshotStore;
use crate::types::{Entry, LogId, SnapshotMeta, StoredMembership, Vote};
use crate::wire::log_id_from_proto;
use crate::{Backup, ConsensusError, IrreversibleStep, MemberResponses, StepKind, incarnation};

/// Result of recovering a node as a single-node cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredCluster {
    /// The surviving node.
    pub node: NodeId,
    /// Names of the nodes that were removed.
    pub removed_nodes: Vec<String>,
    /// Index of the last Raft log entry included in the recovered state.
    pub index: u64,
    /// The first damage in the Raft log, if there was any.
    pub damage: Option<String>,
}

impl RecoveredCluster {
    pub fn damage_warning(&self) -> Option<String> {
        let damage = self.damage.as_ref()?;
        Some(format!(
            "warning: {damage}. The log was moved to raft.damaged-log-*. Its damaged entries were given up, each with \
             one change to the files, the settings or Consul's data"
        ))
    }
}

/// Result of restoring a cluster from a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredCluster {
    pub cluster_id: String,
    /// This node's ID in the restored cluster.
    pub node: NodeId,
    /// Names of the nodes of the lost cluster.
    pub removed_nodes: Vec<String>,
    /// The CA certificate (PEM), which clients already have.
    pub ca_certificate: String,
}

/// The replicated state of a stopped node.
pub struct StoppedNode {
    me: NodeId,
    storage: OfflineStorage,
    state: ClusterState,
    applied: Option<LogId>,
}

impl StoppedNode {
    /// Loads the node's state, including uncommitted entries.
    ///
    /// # Errors
    /// Fails if the node has no identity or its files cannot be read.
    pub async fn open(data_dir: &Path) -> Result<Self, ConsensusError> {
        let stopped = Self::load(data_dir).await?;
        match stopped.storage.damage() {
            Some(reason) => Err(ConsensusError::Damaged(reason)),
            None => Ok(stopped),
        }
    }

    /// Like [`Self::open`], but skips the damaged entries of the Raft log. A recovery then moves that log aside. The
    /// node's own record may depend on those entries, so it is taken from `address` and `ports`.
    ///
    /// # Errors
    /// The same as [`Self::open`].
    pub async fn salvage(data_dir: &Path, address: &str, ports: NodePorts) -> Result<Self, ConsensusError> {
        let mut stopped = Self::load(data_dir).await?;
        let Some(damage) = stopped.storage.damage() else {
            return Ok(stopped);
        };
        if stopped.state.facts().is_none() {
            return Err(ConsensusError::Setup(format!(
                "{damage}, and that entry created the cluster: move data_dir away, and restore a backup in an empty one"
            )));
        }
        let index = stopped.index();
        let name = NodeIdentity::load(&identity_dir(data_dir))?.name;
        let action = format!("{name} gave up the damaged entries of its Raft log");
        IrreversibleStep::new(StepKind::RaftStateDiscarded, &name, &action, &damage).add_to(&mut stopped.state, index);
        let own_record = NodeRecord {
            id: stopped.me,
            name,
            address: address.to_owned(),
            ports,
            joined_at: clock::now(),
            alive: true,
            down_since: None,
        };
        stopped.state.reinstate_node(index, own_record);
        Ok(stopped)
    }

    /// Returns whether [`Self::salvage`] has skipped entries.
    pub fn is_damaged(&self) -> bool {
        self.storage.damage().is_some()
    }

    /// Replaces the replication configuration with one for the database that this node has. Damaged entries may have
    /// made the stored one older than that database.
    pub fn adopt_database(&mut self, system_id: String, timeline: u32) {
        self.state.database_restored(self.me, system_id, timeline);
    }

    /// Turns this node into a single-node cluster with its local data. Every entry in its Raft log is treated as
    /// committed, because the majority that could decide otherwise is lost. The other nodes must never start again,
    /// because they would form a second cluster with the same ID.
    ///
    /// # Errors
    /// Fails if the node's files cannot be written, it was never a full member, or the other members' responses show
    /// that the majority may not be lost.
    pub async fn recover(
        mut self,
        identity: &NodeIdentity,
        peer_address: &str,
    ) -> Result<RecoveredCluster, ConsensusError> {
        let responses = self.contact_members(identity).await?;
        responses.check_majority_lost()?;
        let recovered = self.remove_other_nodes(peer_address)?;
        if !recovered.removed_nodes.is_empty() {
            let name = &identity.name;
            let action = format!(
                "{name} became the only member, without {}",
                recovered.removed_nodes.join(", ")
            );
            let evidence = format!(
                "the operator confirmed that the majority is lost; {}",
                responses.describe()
            );
            let step = IrreversibleStep::new(StepKind::ClusterRecovered, name, &action, &evidence);
            step.add_to(&mut self.state, recovered.index);
        }
        self.storage
            .write_single_node_snapshot(self.me, peer_address, self.applied, self.state, None)
            .await?;
        Ok(recovered)
    }

    fn index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    async fn load(data_dir: &Path) -> Result<Self, ConsensusError> {
        let identity = NodeIdentity::load(&identity_dir(data_dir))?;
        let storage = OfflineStorage::open(data_dir.join("raft")).await?;
        let (mut state, mut applied) = storage.replay_all()?;
        if applied.is_none()
            && let Some(bootstrap_proposal) = pending_proposal(data_dir)?
        {
            // The node has never been started, so this applies the bootstrap proposal that its first start would have
            // committed.
            let first = log_id_from_proto(conclave_proto::consensus::LogId { term: 1, index: 1 });
            let _registered = state.apply(first.index, bootstrap_proposal);
            applied = Some(first);
        }
        Ok(Self {
            me: NodeId(identity.node_id),
            storage,
            state: with_pending_moves(&identity.addresses, &state, applied.map_or(0, |applied| applied.index)),
            applied,
        })
    }

    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Removes all files and their previous versions. Nothing is stored until [`Self::recover_with_database`] is
    /// called.
    pub fn forget_files(&mut self) {
        self.state.clear_files();
    }

    /// Applies a command as the next log entry. Nothing is stored until [`Self::recover_with_database`] is called.
    ///
    /// # Errors
    /// [`ConsensusError::Rejected`] if the state machine rejects the command.
    pub fn apply(&mut self, command: Command) -> Result<(), ConsensusError> {
        let (term, index) = self
            .applied
            .map_or((1, 1), |last| (last.leader_id.term, last.index + 1));
        self.applied = Some(log_id_from_proto(conclave_proto::consensus::LogId { term, index }));
        let proposal = Proposal::new(RequestId(uuid::Uuid::now_v7()), clock::now(), command);
        match self.state.apply(index, proposal) {
            Response::Refused(rejection) => Err(ConsensusError::Rejected(rejection)),
            _ => Ok(()),
        }
    }

    /// Contacts the members that this node knows.
    ///
    /// # Errors
    /// Fails if the identity or an address is unusable.
    pub async fn contact_members(&self, identity: &NodeIdentity) -> Result<MemberResponses, ConsensusError> {
        contact::members(identity, &self.state).await
    }

    /// Returns the names of the other nodes.
    pub fn other_nodes(&self) -> Vec<String> {
        node_names(&self.state, Some(self.me))
    }

    /// Turns this node into a single-node cluster like [`Self::recover`], and records that its database was
    /// restored from a backup.
    ///
    /// # Errors
    /// Fails if the node's files cannot be written, or it was never a full member.
    pub async fn recover_with_database(
        mut self,
        peer_address: &str,
        system_id: String,
        timeline: u32,
    ) -> Result<RecoveredCluster, ConsensusError> {
        let recovered = self.remove_other_nodes(peer_address)?;
        self.state.database_restored(self.me, system_id, timeline);
        self.storage
            .write_single_node_snapshot(self.me, peer_address, self.applied, self.state, None)
            .await?;
        Ok(recovered)
    }

    /// Turns this node into a single-node cluster that accepts the external database with this fingerprint.
    ///
    /// # Errors
    /// Fails like [`Self::recover_with_database`].
    pub async fn recover_with_external_database(
        mut self,
        peer_address: &str,
        fingerprint: Option<String>,
    ) -> Result<RecoveredCluster, ConsensusError> {
        let recovered = self.remove_other_nodes(peer_address)?;
        self.storage
            .write_single_node_snapshot(self.me, peer_address, self.applied, self.state, fingerprint)
            .await?;
        Ok(recovered)
    }

    #[expect(clippy::disallowed_methods, reason = "this is part of the step `ClusterRecovered`")]
    fn remove_other_nodes(&mut self, peer_address: &str) -> Result<RecoveredCluster, ConsensusError> {
        let removed_nodes = self.other_nodes();
        let index = self.index();
        if !self.state.force_single_node(self.me, index) {
            return Err(ConsensusError::Setup(
                "this node's state does not list it as a member: it never caught up, or was removed; use another node"
                    .into(),
            ));
        }
        check_address(&self.state, self.me, peer_address)?;
        if !removed_nodes.is_empty() {
            incarnation::start_successor(&mut self.state, index);
        }
        Ok(RecoveredCluster {
            node: self.me,
            removed_nodes,
            index,
            damage: self.storage.damage(),
        })
    }
}

/// Restores a lost cluster from a backup onto a new node. The CA and its certificate are kept. The old nodes are
/// removed, and new nodes join with tokens. Start the node's manager afterwards. The history records `responses`, the
/// result of [`Backup::contact_members`].
///
/// # Errors
/// Fails if the node already belongs to a cluster, or the files cannot be written.
#[expect(clippy::disallowed_methods, reason = "this is part of the step `ClusterRestored`")]
pub async fn restore(
    data_dir: &Path,
    node_name: &str,
    address: &str,
    ports: NodePorts,
    backup: Backup,
    responses: &MemberResponses,
) -> Result<RestoredCluster, ConsensusError> {
    ensure_no_identity(data_dir)?;
    let raft_dir = data_dir.join("raft");
    // An interrupted restore may have left this directory. The node has no identity, so it has never used the
    // directory.
    match std::fs::remove_dir_all(&raft_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(ConsensusError::storage("clear the Raft directory")(error));
        }
        _ => {}
    }
    let cluster_key = backup.cluster_key()?;
    let metadata = backup.about;
    let mut state = backup.state;
    let removed_nodes = node_names(&state, None);
    let me = state.restore_on_new_node(
        metadata.index,
        node_name.to_owned(),
        address.to_owned(),
        ports.clone(),
        clock::now(),
    );
    incarnation::start_copy(&mut state, metadata.index);
    let action = format!(
        "{node_name} restored the cluster state of {} as the only member",
        metadata.made_at
    );
    let evidence = format!("the operator chose a node without data; {}", responses.describe());
    IrreversibleStep::new(StepKind::ClusterRestored, node_name, &action, &evidence).add_to(&mut state, metadata.index);
    let (key_pem, request) = new_key_and_request(node_name)?;
    let certificates = NodeCertificates::new(&cluster_key, &state, me, &request)?;
    let ca_certificate = certificates.trusted_cas;
    let identity = NodeIdentity {
        cluster_id: metadata.cluster_id.clone(),
        node_id: me.0,
        name: node_name.to_owned(),
        credentials: Credentials::new(certificates.client_facing, key_pem.clone(), &ca_certificate)?,
        member_keys: MemberKeys::new(certificates.generations, certificates.member, key_pem)?,
        generation: state.certificate_generation(),
        ca_bundle: CaBundle::new(&ca_certificate)?,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    };
    let applied = log_id_from_proto(conclave_proto::consensus::LogId {
        term: metadata.term,
        index: metadata.index,
    });
    let peer_address = conclave_net::host_port(address, ports.peer);
    let storage = OfflineStorage::open(raft_dir).await?;
    storage
        .write_single_node_snapshot(me, &peer_address, Some(applied), state, None)
        .await?;
    // The identity is stored last, so that its presence implies a complete restore.
    identity.store(&identity_dir(data_dir))?;
    Ok(RestoredCluster {
        cluster_id: metadata.cluster_id,
        node: me,
        removed_nodes,
        ca_certificate,
    })
}

/// Checks that the configured address is the one registered for this node. A configuration copied from another node
/// would make this node unreachable.
fn check_address(state: &ClusterState, me: NodeId, peer_address: &str) -> Result<(), ConsensusError> {
    let address = conclave_net::split_host_port(peer_address).map_or(peer_address, |(address, _)| address);
    match state.nodes().get(&me) {
        Some(known) if known.address != address => Err(ConsensusError::Setup(format!(
            "the cluster knows {} at {}, but node.address is {address}: correct node.address",
            known.name, known.address
        ))),
        _ => Ok(()),
    }
}

fn node_names(state: &ClusterState, except: Option<NodeId>) -> Vec<String> {
    let other_nodes = state.nodes().values().filter(|node| Some(node.id) != except);
    other_nodes.map(|node| node.name.clone()).collect()
}

/// The Raft storage of a stopped node.
struct OfflineStorage {
    dir: PathBuf,
    log: OfflineLog,
    snapshots: SnapshotStore,
    current: Option<(SnapshotMeta, ClusterState)>,
}

enum OfflineLog {
    Intact(LogStore),
    Damaged {
        /// The entries that are intact.
        entries: Vec<Entry>,
        reason: String,
    },
}

/// Opens the log in a Raft directory, and starts its writer. This function blocks.
fn open_log(dir: &Path) -> io::Result<LogStore> {
    let (log, writer) = LogStore::open(Arc::new(OsDisk), &dir.join("log"), Options::default())?;
    writer.run_on_thread()?;
    Ok(log)
}

/// Moves a damaged log beside the Raft directory, and creates an empty one. This function blocks.
fn replace_log(dir: &Path) -> io::Result<LogStore> {
    let kept = dir.with_file_name(format!("raft.damaged-log-{}", clock::now().strftime("%Y%m%dT%H%M%SZ")));
    durable::publish(&dir.join("log"), &kept, Durability::Synced)?;
    open_log(dir)
}

impl OfflineStorage {
    /// The damaged entries of the log are skipped.
    async fn open(dir: PathBuf) -> Result<Self, ConsensusError> {
        let opening = Offload::Threads.run("raft-open", move || {
            let disk: Arc<dyn Disk> = Arc::new(OsDisk);
            let (snapshots, current) = SnapshotStore::open(Arc::clone(&disk), &dir, false)?;
            let log = match open_log(&dir) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => OfflineLog::Damaged {
                    entries: intact_entries(&*disk, &dir.join("log"))?,
                    reason: error.to_string(),
                },
                opened => OfflineLog::Intact(opened?),
            };
            Ok(Self {
                dir,
                log,
                snapshots,
                current,
            })
        });
        opening.await.map_err(ConsensusError::from_open_error)
    }

    fn damage(&self) -> Option<String> {
        match &self.log {
            OfflineLog::Intact(_) => None,
            OfflineLog::Damaged { reason, .. } => Some(reason.clone()),
        }
    }

    /// Returns the state after applying all log entries to the snapshot, whether or not they are committed.
    fn replay_all(&self) -> Result<(ClusterState, Option<LogId>), ConsensusError> {
        let (meta, mut state) = self.current.clone().unwrap_or_default();
        let mut applied = meta.last_log_id;
        let entries = match &self.log {
            OfflineLog::Intact(log) => log.all_entries(),
            OfflineLog::Damaged { entries, .. } => entries.clone(),
        };
        for entry in entries {
            if Some(entry.log_id.index) <= applied.map(|applied| applied.index) {
                continue;
            }
            if let EntryPayload::Normal(proposal) = &entry.payload {
                let applied = proposal.apply(&mut state, entry.log_id.leader_id.term, entry.log_id.index);
                applied.map_err(ConsensusError::storage("read the raft log"))?;
            }
            applied = Some(entry.log_id);
        }
        Ok((state, applied))
    }

    async fn write_single_node_snapshot(
        self,
        me: NodeId,
        peer_address: &str,
        applied: Option<LogId>,
        mut state: ClusterState,
        fingerprint: Option<String>,
    ) -> Result<(), ConsensusError> {
        let term = applied.map_or(1, |applied| applied.leader_id.term.max(1));
        let last = log_id_from_proto(conclave_proto::consensus::LogId {
            term,
            index: applied.map_or(1, |applied| applied.index + 1),
        });
        // The operator has chosen this node's database, which may be older than the cluster state.
        let acceptance = DATABASE_ACCEPTANCE.put(&DatabaseAcceptance {
            id: uuid::Uuid::now_v7(),
            fingerprint,
        });
        let request = RequestId(uuid::Uuid::now_v7());
        let _stored = state.apply(last.index, Proposal::new(request, clock::now(), acceptance));
        if let OfflineLog::Intact(log) = &self.log {
            raise_vote(log.clone(), Vote::new(term, me.0)).await?;
        }
        let node = BasicNode::new(peer_address);
        let membership = Membership::new(vec![[me.0].into()], std::collections::BTreeMap::from([(me.0, node)]))
            .map_err(|error| ConsensusError::Setup(error.to_string()))?;
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        let snapshots = self.snapshots.clone();
        let building = Offload::Threads.run("raft-recover", move || snapshots.build(&meta, &state));
        building
            .await
            .map_err(ConsensusError::storage("write the recovered state"))?;
        // The damaged log keeps the node from starting until the snapshot has its entries.
        if self.damage().is_some() {
            let replacing = Offload::Threads.run("raft-recover", move || replace_log(&self.dir));
            let log = replacing
                .await
                .map_err(ConsensusError::storage("replace the damaged Raft log"))?;
            raise_vote(log, Vote::new(term, me.0)).await?;
        }
        Ok(())
    }
}

/// Stores a vote unless the log has one of that term or a later one. With a lower term than that of its last entry, a
/// node could reuse log IDs.
async fn raise_vote(mut log: LogStore, vote: Vote) -> Result<(), ConsensusError> {
    if log
        .vote()
        .is_none_or(|stored| stored.leader_id.term < vote.leader_id.term)
    {
        log.save_vote(&vote)
            .await
            .map_err(ConsensusError::storage("write the vote"))?;
    }
    Ok(())
}
