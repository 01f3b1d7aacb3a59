//! Access to the cluster state for components that do not depend on leadership, so that they also run without Raft.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use conclave_cluster_state::{ClusterState, Command, Interest, NodeId, Proposal, RequestId, Response};
use conclave_runtime::clock;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::bootstrap::pending_proposal;
use crate::{Consensus, ConsensusError};

/// Reads and changes the cluster state. [`Consensus`] documents the methods.
pub trait StateLog: Send + Sync + 'static {
    fn me(&self) -> NodeId;
    fn subscribe(&self, interest: Interest) -> watch::Receiver<Arc<ClusterState>>;
    fn linearizable(&self) -> BoxFuture<'_, Result<Arc<ClusterState>, ConsensusError>>;
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, ConsensusError>>;

    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.subscribe(Interest::Cluster)
    }

    /// Returns whether this node keeps entries that the cluster has lost. Its files may belong to those entries.
    fn keeps_lost_entries(&self) -> bool {
        false
    }
}

pub type SharedStateLog = Arc<dyn StateLog>;

impl StateLog for Consensus {
    fn me(&self) -> NodeId {
        Consensus::me(self)
    }

    fn subscribe(&self, interest: Interest) -> watch::Receiver<Arc<ClusterState>> {
        Consensus::subscribe(self, interest)
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<Arc<ClusterState>, ConsensusError>> {
        Box::pin(Consensus::linearizable(self))
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, ConsensusError>> {
        Box::pin(Consensus::propose(self, command))
    }

    fn keeps_lost_entries(&self) -> bool {
        !self.lost_entry_dirs().is_empty()
    }
}

/// The real state machine of a single node, without replication or durability. It is meant for tests.
#[derive(Clone)]
pub struct InMemoryStateLog {
    me: NodeId,
    state: watch::Sender<Arc<ClusterState>>,
    next_index: Arc<AtomicU64>,
}

impl InMemoryStateLog {
    /// Creates the state of the cluster that `conclave cluster init` has prepared in `data_dir`.
    ///
    /// # Errors
    /// Fails if the directory is not initialized, or if a manager has already run in it.
    pub fn bootstrap(data_dir: &Path, me: NodeId) -> Result<Self, ConsensusError> {
        let not_new = || ConsensusError::Setup(format!("{} has no new cluster", data_dir.display()));
        let proposal = pending_proposal(data_dir)?.ok_or_else(not_new)?;
        let log = Self {
            me,
            state: watch::Sender::default(),
            next_index: Arc::new(AtomicU64::new(1)),
        };
        log.apply(proposal)?;
        Ok(log)
    }

    fn apply(&self, proposal: Proposal) -> Result<Response, ConsensusError> {
        let mut response = None;
        self.state.send_modify(|state| {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            response = Some(Arc::make_mut(state).apply(index, proposal));
        });
        match response.expect("send_modify calls its closure") {
            Response::Refused(rejection) => Err(rejection.into()),
            response => Ok(response),
        }
    }
}

impl StateLog for InMemoryStateLog {
    fn me(&self) -> NodeId {
        self.me
    }

    fn subscribe(&self, _interest: Interest) -> watch::Receiver<Arc<ClusterState>> {
        self.state.subscribe()
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<Arc<ClusterState>, ConsensusError>> {
        Box::pin(async { Ok(self.state.borrow().clone()) })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, ConsensusError>> {
        let proposal = Proposal::new(RequestId(uuid::Uuid::now_v7()), clock::now(), command);
        Box::pin(async { self.apply(proposal) })
    }
}
