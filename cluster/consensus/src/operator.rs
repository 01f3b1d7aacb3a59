//! The operator gRPC service and its client, with which the CLI inspects and controls a running node.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_cluster_state::backup::{BackupCleanup, KnownTarget, RestoreHold, RestoreOrigin};
use conclave_cluster_state::database::DatabaseState;
use conclave_cluster_state::settings::{
    BACKUP_CLEANUP, BACKUP_TARGET, LEAVING_NODE, RESTORE_HOLD, RESTORE_ORIGIN, SECOND_CLEANUP, SECOND_TARGET,
};
use conclave_cluster_state::{ClusterState, DataNodes, NodeId, NodeRecord};
use conclave_proto::operator::operator_client::OperatorClient;
use conclave_proto::operator::operator_server::Operator;
use conclave_proto::operator::{
    BackupRequest, InspectReply, InspectRequest, TransferLeadershipReply, TransferLeadershipRequest,
};
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};

use crate::backup::{BackupSource, BackupStream};
use crate::{AdminClient, Consensus, ConsensusError, NodeCondition};

/// Timeout for an operator RPC. It is longer than an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of the replicated state that is shown to operators.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Inspection {
    pub cluster_id: String,
    /// The cluster's incarnation ID. See [`crate::cluster_incarnation`].
    #[serde(default)]
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The names from before a recovery, under which the cluster may still own its backups.
    #[serde(default)]
    pub former_incarnations: Vec<String>,
    /// The current Raft term.
    pub term: u64,
    pub leader: Option<NodeId>,
    /// The voters, or `None` during a membership change.
    pub voters: Option<Vec<NodeId>>,
    /// The nodes, sorted by ID.
    pub nodes: Vec<NodeRecord>,
    /// The nodes that hold the data.
    pub data_nodes: DataNodes,
    /// The last node that had to stop counting before its removal.
    #[serde(default)]
    pub last_leaving: Option<NodeId>,
    /// The IDs of unused join tokens, with their expiry times.
    pub tokens: BTreeMap<String, jiff::Timestamp>,
    /// The PostgreSQL replication configuration, the change in progress and the history.
    pub database: DatabaseState,
    /// The version of the file manifest.
    pub files_version: u64,
    /// Number of certificate rotations requested so far.
    pub certificate_generation: u64,
    /// ID of the CA that can take over signing client-facing certificates, if there is one.
    #[serde(default)]
    pub next_authority: Option<String>,
    /// Each node's addresses in all networks of agents.
    #[serde(default)]
    pub agent_addresses: BTreeMap<NodeId, Vec<String>>,
    /// The nodes that must not get new work.
    #[serde(default)]
    pub drained: Vec<NodeId>,
    /// Whether automatic failover is paused. Version 0.6 does not say.
    #[serde(default)]
    pub is_failover_paused: Option<bool>,
    /// The conditions that the nodes have reported.
    #[serde(default)]
    pub conditions: BTreeMap<NodeId, NodeCondition>,
    /// The backup target that the cluster uses.
    #[serde(default)]
    pub backup_target: Option<KnownTarget>,
    /// The latest request to remove archived files.
    #[serde(default)]
    pub backup_cleanup: Option<BackupCleanup>,
    #[serde(default)]
    pub second_target: Option<KnownTarget>,
    #[serde(default)]
    pub second_cleanup: Option<BackupCleanup>,
    /// The point from which the database was last restored.
    #[serde(default)]
    pub restore_origin: Option<RestoreOrigin>,
    /// The hold after a restore.
    #[serde(default)]
    pub restore_hold: Option<RestoreHold>,
    /// Whether the cluster is a copy that no operator has claimed.
    #[serde(default)]
    pub is_copy: bool,
    /// Whether another cluster has taken this one's claim.
    #[serde(default)]
    pub is_superseded: bool,
}

fn next_authority(state: &ClusterState) -> Option<String> {
    // An operator must still be able to inspect a cluster whose keys are undecodable. The status reports them.
    let signing_ca = state.client_facing_ca().ok()?.map(|authority| authority.id);
    let latest = state.generation().ok()?.map(|latest| latest.id);
    (latest != signing_ca).then_some(latest).flatten()
}

impl Inspection {
    pub(crate) fn from_state(consensus: &Consensus, state: &ClusterState) -> Self {
        // Just after an election, the published leadership may still lack the leader that confirmed this state.
        let raft = consensus.raft_status();
        Self {
            cluster_id: state
                .facts()
                .map(|status| status.cluster_id.clone())
                .unwrap_or_default(),
            incarnation: crate::cluster_incarnation(state),
            former_incarnations: state.setting_or_default(&conclave_cluster_state::settings::FORMER_INCARNATIONS),
            term: raft.term,
            leader: raft.leader,
            voters: consensus.voters().map(|voters| voters.into_iter().collect()),
            nodes: state.nodes().values().cloned().collect(),
            data_nodes: state.data_nodes(),
            last_leaving: state.setting(&LEAVING_NODE).ok().flatten(),
            tokens: state
                .tokens()
                .values()
                .map(|token| (token.id.0.clone(), token.expires_at))
                .collect(),
            database: state.database().clone(),
            files_version: state.files().version(),
            certificate_generation: state.certificate_generation(),
            next_authority: next_authority(state),
            agent_addresses: state
                .nodes()
                .values()
                .map(|node| (node.id, state.node_networks(node).into_values().collect()))
                .collect(),
            // The status reports a setting that cannot be decoded.
            backup_target: state.setting(&BACKUP_TARGET).ok().flatten(),
            backup_cleanup: state.setting(&BACKUP_CLEANUP).ok().flatten(),
            second_target: state.setting(&SECOND_TARGET).ok().flatten(),
            second_cleanup: state.setting(&SECOND_CLEANUP).ok().flatten(),
            restore_origin: state.setting(&RESTORE_ORIGIN).ok().flatten(),
            is_failover_paused: Some(crate::is_failover_paused(state)),
            is_copy: state.is_copy(),
            is_superseded: state.is_superseded(),
            restore_hold: state.setting(&RESTORE_HOLD).ok().flatten(),
            conditions: state
                .nodes()
                .keys()
                .map(|id| (*id, NodeCondition::of(state, *id)))
                .collect(),
            drained: state
                .nodes()
                .keys()
                .copied()
                .filter(|id| crate::is_drained(state, *id))
                .collect(),
        }
    }

    /// Returns the node with the given name.
    ///
    /// # Errors
    /// [`ConsensusError::Setup`] if there is no such node. The message lists the existing names.
    pub fn node(&self, name: &str) -> Result<&NodeRecord, ConsensusError> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            ConsensusError::Setup(format!("no node is named {name:?}; the nodes are {}", names.join(", ")))
        })
    }
}

pub(crate) struct OperatorService {
    pub(crate) consensus: Consensus,
    pub(crate) backups: BackupSource,
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Converts an error to a status. For `Unavailable` only the reason is sent, because the client wraps it in the same
/// variant again.
fn to_status(error: ConsensusError) -> Status {
    match error {
        ConsensusError::Unavailable(reason) => unavailable(reason),
        other => unavailable(other),
    }
}

#[tonic::async_trait]
impl Operator for OperatorService {
    type BackupStream = BackupStream;

    async fn backup(&self, _: Request<BackupRequest>) -> Result<Response<BackupStream>, Status> {
        let state = self.consensus.linearizable().await.map_err(to_status)?;
        let status = self.consensus.raft_status();
        let stream = self.backups.write(state, status.term, status.applied).await;
        Ok(Response::new(
            stream.map_err(|error| Status::internal(error.to_string()))?,
        ))
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectReply>, Status> {
        let state = self.consensus.linearizable().await.map_err(to_status)?;
        let inspection = Inspection::from_state(&self.consensus, &state);
        let json = serde_json::to_vec(&inspection).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(InspectReply { json: json.into() }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipReply>, Status> {
        let node = NodeId(request.into_inner().node);
        let leadership = self.consensus.leadership().borrow().clone();
        let leader = leadership.leader.ok_or_else(|| unavailable("no leader is known"))?;
        if leader == node {
            return Ok(Response::new(TransferLeadershipReply {}));
        }
        if !self.consensus.voters().is_some_and(|voters| voters.contains(&node)) {
            return Err(Status::failed_precondition(format!("node {node} is not a voter")));
        }
        if leader == self.consensus.me() {
            self.consensus.transfer_leader(node).await.map_err(to_status)?;
            return Ok(Response::new(TransferLeadershipReply {}));
        }
        let channel = self.consensus.channel(leader).map_err(unavailable)?;
        let forwarded = TransferLeadershipRequest { node: node.0 };
        tokio::time::timeout(
            CALL_TIMEOUT,
            OperatorClient::new(channel).transfer_leadership(forwarded),
        )
        .await
        .map_err(|_| unavailable("the leader is not responding"))?
    }
}

impl AdminClient {
    async fn call<T, F>(&self, call: F) -> Result<T, ConsensusError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let response = tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .map_err(|_| ConsensusError::Unavailable(format!("timed out after {} s", CALL_TIMEOUT.as_secs())))?;
        response
            .map(Response::into_inner)
            .map_err(|status| ConsensusError::Unavailable(status.message().to_owned()))
    }

    /// Returns the current cluster state from a linearizable read.
    ///
    /// # Errors
    /// [`ConsensusError::Unavailable`] if the node is not running or cannot reach a majority.
    pub async fn inspect(&self) -> Result<Inspection, ConsensusError> {
        let mut client = OperatorClient::new(self.channel.clone());
        let reply = self.call(client.inspect(InspectRequest {})).await?;
        serde_json::from_slice(&reply.json).map_err(|error| ConsensusError::Setup(format!("invalid response: {error}")))
    }

    /// Requests a transfer of the Raft leadership to `node`. The transfer may not be complete when this method returns.
    ///
    /// # Errors
    /// [`ConsensusError::Unavailable`] if there is no leader or the node is not a voter.
    pub async fn transfer_leadership(&self, node: NodeId) -> Result<(), ConsensusError> {
        let mut client = OperatorClient::new(self.channel.clone());
        let request = TransferLeadershipRequest { node: node.0 };
        self.call(client.transfer_leadership(request)).await.map(drop)
    }
}
