//! The parts of Consul's HTTP API that its clients use (docs/reference/consul.md#conventions).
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
mod holder;
mod kv;
mod operator;
mod read;
mod registration;
mod request;
mod response;
mod routes;
mod rows;
mod scope;
mod session;
mod shared_responses;
mod snapshot;
mod status;
mod txn;
mod view;
mod write;

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::Consensus;
use conclave_runtime::{Live, Shutdown, Tasks};
use serde_json::Value;

pub(crate) use access::AccessControl;
pub use access::{new_named_token, token};
use error::ApiError;
pub use operator::MemberChange;
pub(crate) use shared_responses::SharedResponses;
pub(crate) use write::write_queue;

use crate::Autopilot;
use crate::client_queue::{ClientQueue, ResponseBudget};
use crate::expiry::Renewer;
use crate::leader_timeout::LeaderTimeout;
use crate::metrics::Metrics;
use crate::read_barrier::ReadBarrier;
use crate::watch::WatchHub;

/// The name of the cluster's only datacenter, which is Consul's default.
pub(crate) const DATACENTER: &str = "dc1";
/// The size of the large responses that one node keeps for slow clients.
pub(crate) const MAX_UNSENT_BYTES: u32 = 256 << 20;
/// The number of different large reads that can wait on one node.
const MAX_WAITING_READS: u32 = 1024;

/// Creates the queue of large reads, which can use half of the cores.
pub(crate) fn read_queue() -> ClientQueue {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    ClientQueue::new(u32::try_from(cores.div_ceil(2)).unwrap_or(1), MAX_WAITING_READS)
}

/// The state that all handlers share.
pub(crate) struct Api {
    pub(crate) consensus: Consensus,
    pub(crate) barrier: ReadBarrier,
    pub(crate) hub: WatchHub,
    pub(crate) reads: ClientQueue,
    pub(crate) writes: ClientQueue,
    pub(crate) unsent: ResponseBudget,
    pub(crate) responses: SharedResponses,
    pub(crate) renewer: Renewer,
    pub(crate) leader_timeout: LeaderTimeout,
    pub(crate) access: AccessControl,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) session_ttl_min: Live<Duration>,
    pub(crate) removal_check: Option<crate::RemovalCheck>,
    pub(crate) status: conclave_status_api::StatusCollector,
    pub(crate) snapshot_restore: tokio::sync::Mutex<()>,
    pub(crate) tasks: Tasks,
    pub(crate) shutdown: Shutdown,
}

impl Api {
    /// Returns this node's local state, which may be stale.
    fn state(&self) -> Arc<ClusterState> {
        self.consensus.latest_state()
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

    /// Computes a large response on a separate thread, so that small requests and health checks do not wait for it.
    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
        let turn = self.reads.enter(1).await?;
        self.metrics.record_large_response();
        let computing = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        computing.await.map_err(|error| ApiError::Failed(error.to_string()))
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
