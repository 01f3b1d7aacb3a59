//! The parts of Consul's HTTP API that its clients use (docs/reference/consul.md).
//!
//! Every node serves every request. Writes are forwarded to the leader internally, and the leader confirms reads unless
//! the client accepts stale data. Handlers only parse requests and format responses; the semantics of writes are
//! implemented in the replicated Consul state.

mod access;
mod acl;
mod agent;
mod agent_checks;
mod agent_services;
mod catalog;
mod dispatch;
mod duration;
mod error;
mod fields;
mod health;
mod kv;
mod operator;
mod read;
mod registration;
mod request;
mod response;
mod routes;
mod rows;
mod session;
mod snapshot;
mod status;
mod txn;

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::consul::{ConsulCommand, ConsulResponse, ConsulState};
use conclave_cluster_state::{ClusterState, Command, NodeId, Rejection, Response};
use conclave_consensus::{Consensus, ConsensusError};
use conclave_runtime::{Live, Shutdown};
use serde_json::Value;
use tokio::time::Instant;

pub(crate) use access::AccessControl;
pub use access::token;
use error::ApiError;
use request::ApiRequest;

use crate::Autopilot;
use crate::expiry::Renewer;
use crate::leader_timeout::LeaderTimeout;
use crate::metrics::{Metrics, WriteKind};
use crate::read_barrier::ReadBarrier;
use crate::watch::WatchHub;

/// The name of the cluster's only datacenter, which is Consul's default.
pub(crate) const DATACENTER: &str = "dc1";
/// Timeout for committing a write while there is a leader. Consul clients time out earlier, which cancels their writes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(7);

/// The state that all handlers share.
pub(crate) struct Api {
    pub(crate) consensus: Consensus,
    pub(crate) barrier: ReadBarrier,
    pub(crate) hub: WatchHub,
    pub(crate) renewer: Renewer,
    pub(crate) leader_timeout: LeaderTimeout,
    pub(crate) access: AccessControl,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) session_ttl_min: Live<Duration>,
    pub(crate) removal_check: Option<crate::RemovalCheck>,
    pub(crate) status: conclave_status_api::StatusCollector,
    pub(crate) snapshot_restore: tokio::sync::Mutex<()>,
    pub(crate) shutdown: Shutdown,
}

impl Api {
    /// Returns this node's local state, which may be stale.
    fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.consensus.state().borrow())
    }

    /// Returns the leader if this node is connected to a majority. A leader that is cut off from the majority does not
    /// count.
    fn leader(&self) -> Option<NodeId> {
        let leadership = self.consensus.leadership();
        let leadership = leadership.borrow();
        leadership.leader.filter(|_| leadership.has_quorum)
    }

    /// Returns this node's name.
    fn node_name(&self) -> String {
        let state = self.state();
        let me = self.consensus.me();
        state
            .nodes()
            .get(&me)
            .map_or_else(|| format!("node-{me}"), |node| node.name.clone())
    }

    /// Returns the Consul state for queries about this node. The read is linearizable if there is a leader and falls
    /// back to the local state otherwise. An unauthorized caller gets an empty state.
    async fn visible_state(&self, request: &ApiRequest) -> ConsulState {
        if !request.authorized {
            return ConsulState::default();
        }
        if self.barrier.wait().await.is_err() {
            tracing::debug!("served from this node's local state because there is no leader");
        }
        self.state().consul().clone()
    }

    async fn propose(&self, command: ConsulCommand) -> Result<ConsulResponse, ApiError> {
        match self.propose_command(Command::Consul(command)).await? {
            Response::Consul(response) => Ok(response),
            other => Err(ApiError::Failed(format!("unexpected response: {other:?}"))),
        }
    }

    async fn propose_command(&self, command: Command) -> Result<Response, ApiError> {
        let started = Instant::now();
        let timeout = match self.leader_timeout.leaderless_since() {
            None => WRITE_TIMEOUT,
            Some(_) => self.leader_timeout.deadline().saturating_duration_since(started),
        };
        let kind = WriteKind::from_command(&command);
        let outcome = self.consensus.propose_within(command, timeout).await;
        self.metrics.record_proposal(kind, started.elapsed(), outcome.is_ok());
        outcome.map_err(|error| match error {
            ConsensusError::Rejected(Rejection::Consul(rejection)) => ApiError::Rejected(rejection),
            ConsensusError::Rejected(rejection) => ApiError::Failed(rejection.to_string()),
            ConsensusError::Unavailable(_) if self.leader().is_none() => ApiError::NoLeader,
            ConsensusError::Unavailable(why) => {
                tracing::warn!(why, "a write was not committed in time");
                ApiError::Failed("leadership lost while committing log".into())
            }
            other => ApiError::Failed(other.to_string()),
        })
    }

    async fn autopilot(&self) -> Autopilot {
        Autopilot::of(&self.status.status().await)
    }

    async fn metrics_text(&self) -> prometheus::Result<String> {
        let autopilot = self.autopilot().await;
        let sessions = self.renewer.expiry_manager.sessions();
        self.metrics.consul_text(&self.consensus, sessions, &autopilot)
    }

    async fn metrics_json(&self) -> Value {
        let autopilot = self.autopilot().await;
        let sessions = self.renewer.expiry_manager.sessions();
        self.metrics.consul_json(&self.consensus, sessions, &autopilot)
    }
}

pub(crate) use dispatch::handle;
