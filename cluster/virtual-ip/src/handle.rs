//! The node's handle to the virtual IP, and the state that its two jobs share.

use std::net::IpAddr;
use std::sync::Arc;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::SettingError;
use conclave_consensus::{Consensus, is_drained};
use conclave_runtime::{Tasks, job};
use conclave_status::Problem;
use conclave_status::details::{Eligibility, VirtualIpDetails};
use tokio::sync::watch;

use crate::assigner_job::AssignerJob;
use crate::decide::{ASSIGNMENT, Assignment, planned_move_timeout};
use crate::holder_job::HolderJob;
use crate::serving::Endpoint;

/// Options for [`VirtualIp::start`].
pub struct VirtualIpOptions {
    /// The name of the network interface, if the configuration has one.
    pub interface: Option<String>,
    pub endpoints: Vec<Endpoint>,
}

/// This node's part in the virtual IP. Cheap to clone.
#[derive(Clone)]
pub struct VirtualIp {
    pub(crate) consensus: Consensus,
    pub(crate) local: watch::Sender<LocalStatus>,
    pub(crate) is_stopping: watch::Sender<bool>,
    is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
}

/// The result of the holder job's last round.
#[derive(Debug, Clone, Default)]
pub(crate) struct LocalStatus {
    /// The address that the round has examined.
    pub(crate) address: Option<IpAddr>,
    pub(crate) held_in_epoch: Option<u64>,
    pub(crate) problem: Option<Problem>,
}

impl VirtualIp {
    /// Creates the handle. `is_ready` returns whether this node can serve requests, and must not block.
    pub fn new(consensus: Consensus, is_ready: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            consensus,
            local: watch::Sender::default(),
            is_stopping: watch::Sender::default(),
            is_ready: Arc::new(is_ready),
        }
    }

    /// Starts the jobs. Users' work must not be able to block the threads of `tasks`.
    pub fn start(&self, options: VirtualIpOptions, tasks: &Tasks) {
        HolderJob::start(self.clone(), options, tasks);
        AssignerJob::start(self.clone(), tasks);
    }

    /// Returns this node's problem and details, or `None` if the cluster has no virtual IP.
    pub fn health(&self) -> Option<(Option<Problem>, VirtualIpDetails)> {
        let local = self.local.borrow().clone();
        let state = self.consensus.state().borrow().clone();
        let details = VirtualIpDetails {
            address: local.address?,
            // The component `configuration` reports a name that cannot be decoded.
            name: state.virtual_ip_name().unwrap_or_default(),
            eligibility: self.eligibility(&local),
            held_in_epoch: local.held_in_epoch,
        };
        Some((local.problem, details))
    }

    /// Lets the running requests finish, and hands the address over. The process never takes it again.
    pub async fn withdraw(&self) {
        self.is_stopping.send_replace(true);
        let mut local = self.local.subscribe();
        let released = async { local.wait_for(|local| local.held_in_epoch.is_none()).await.is_ok() };
        if tokio::time::timeout(planned_move_timeout(), released).await.is_err() {
            tracing::warn!("timed out handing the virtual IP over; another node will take it");
        }
    }

    pub(crate) fn eligibility(&self, local: &LocalStatus) -> Eligibility {
        let is_stopping = *self.is_stopping.borrow();
        let cannot_acquire = is_stopping || local.problem.is_some() || local.address.is_none();
        let state = self.consensus.state().borrow().clone();
        if cannot_acquire && local.held_in_epoch.is_none() {
            Eligibility::Unable
        } else if is_stopping {
            Eligibility::Stopping
        } else if !(self.is_ready)() {
            Eligibility::Unready
        } else if is_drained(&state, self.consensus.me()) {
            Eligibility::Drained
        } else {
            Eligibility::Ready
        }
    }
}

/// The address that the cluster should serve, and its assignment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) address: Option<IpAddr>,
    pub(crate) assignment: Assignment,
}

impl Placement {
    pub(crate) fn of(state: &ClusterState) -> Result<Self, SettingError> {
        // A restored copy has the settings of the original cluster, which may still be running.
        let Some(address) = state.virtual_ip()?.filter(|_| state.acts_as_production()) else {
            return Ok(Self::default());
        };
        Ok(Self {
            address: Some(address),
            assignment: state.setting(&ASSIGNMENT)?.unwrap_or_default(),
        })
    }

    /// Waits until the applied state has another placement.
    pub(crate) async fn changed(self, consensus: &Consensus) {
        let mut states = consensus.state();
        loop {
            let current = Self::of(&states.borrow_and_update());
            if current.is_ok_and(|current| current != self) {
                return;
            }
            job::changed(&mut states).await;
        }
    }
}
