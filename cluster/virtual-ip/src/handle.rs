//! The node's handle to the virtual IP, and the state that its jobs share.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use conclave_cluster_state::settings::SettingError;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::{Consensus, is_drained};
use conclave_runtime::{Tasks, job};
use conclave_status::Problem;
use conclave_status::details::{Eligibility, VirtualIpDetails};
use tokio::sync::watch;

use crate::assigner_job::AssignerJob;
use crate::decide::{ASSIGNMENT, Assignment, PROBE_REPORT, Ports, ProbeReport, planned_move_timeout};
use crate::holder_job::HolderJob;
use crate::probe::{self, ProbeError, ProbeTargets, UserTrust};
use crate::probe_job::ProbeJob;
use crate::serving::{Endpoint, UserConnections};

/// Options for [`VirtualIp::start`].
pub struct VirtualIpOptions {
    /// The name of the network interface, if the configuration has one.
    pub interface: Option<String>,
    /// Whether this node takes no part, because it is outside the users' network.
    pub never_holds: bool,
    pub endpoints: Vec<Endpoint>,
    /// The port of the REST API, which is one of the endpoints.
    pub rest_port: u16,
}

/// This node's part in the virtual IP. Cheap to clone.
#[derive(Clone)]
pub struct VirtualIp {
    pub(crate) consensus: Consensus,
    pub(crate) local: watch::Sender<LocalStatus>,
    pub(crate) is_stopping: watch::Sender<bool>,
    pub(crate) user_connections: UserConnections,
    /// It is set when the jobs start.
    targets: Arc<OnceLock<Arc<ProbeTargets>>>,
    is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
    is_broker_down: Arc<dyn Fn() -> bool + Send + Sync>,
    pub(crate) is_claim_checked: watch::Receiver<bool>,
}

/// The result of the holder job's last round.
#[derive(Debug, Clone, Default)]
pub(crate) struct LocalStatus {
    /// The address that the round has examined.
    pub(crate) address: Option<IpAddr>,
    pub(crate) held_in_epoch: Option<u64>,
    pub(crate) problem: Option<Problem>,
    pub(crate) never_holds: bool,
}

impl VirtualIp {
    /// Creates the handle. `is_ready` returns whether this node can serve requests. Neither function may block. The
    /// node ignores the address until `is_claim_checked` is set.
    pub fn new(
        consensus: Consensus,
        is_claim_checked: watch::Receiver<bool>,
        is_ready: impl Fn() -> bool + Send + Sync + 'static,
        is_broker_down: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            consensus,
            local: watch::Sender::default(),
            is_stopping: watch::Sender::default(),
            user_connections: UserConnections::default(),
            targets: Arc::default(),
            is_ready: Arc::new(is_ready),
            is_broker_down: Arc::new(is_broker_down),
            is_claim_checked,
        }
    }

    pub fn has_started(&self) -> bool {
        self.targets.get().is_some()
    }

    /// Starts the jobs. Users' work must not be able to block the threads of `tasks`.
    pub fn start(&self, options: VirtualIpOptions, trust: UserTrust, tasks: &Tasks) {
        let ports = Ports {
            rest: options.rest_port,
            all: options.endpoints.iter().map(|endpoint| endpoint.port).collect(),
        };
        let targets = ProbeTargets {
            endpoints: options.endpoints.clone(),
            ports: ports.clone(),
            trust,
        };
        let targets = self.targets.get_or_init(|| Arc::new(targets));
        ProbeJob::start(self.clone(), Arc::clone(targets), tasks);
        HolderJob::start(self.clone(), options, tasks);
        AssignerJob::start(self.clone(), ports, tasks);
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

    /// Probes the REST port now, and returns the node to which the address is assigned.
    ///
    /// # Errors
    /// Fails if the address does not work from this node, or if this node has it.
    pub async fn probe_holder(&self) -> Result<NodeId, ProbeError> {
        // The status reports a setting that cannot be decoded.
        let placement = || Placement::of(&self.consensus.state().borrow()).unwrap_or_default();
        let name = self.consensus.state().borrow().virtual_ip_name().unwrap_or_default();
        let (targets, address) = self
            .targets
            .get()
            .zip(placement().address)
            .ok_or(ProbeError::NoHolder)?;
        let me = self.consensus.me();
        if placement().assignment.holder == Some(me) {
            return Err(ProbeError::LocalAddress);
        }
        for endpoint in targets
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.port == targets.ports.rest)
        {
            probe::request(endpoint, address, name.as_deref(), &targets.trust).await?;
        }
        // A request that was still waiting when this node took the address has reached only this node.
        match placement().assignment.holder {
            Some(holder) if holder == me => Err(ProbeError::LocalAddress),
            holder => holder.ok_or(ProbeError::NoHolder),
        }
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
        let cannot_acquire = is_stopping || local.never_holds || local.problem.is_some() || local.address.is_none();
        let state = self.consensus.state().borrow().clone();
        if cannot_acquire && local.held_in_epoch.is_none() {
            Eligibility::Unable
        } else if is_stopping {
            Eligibility::Stopping
        } else if !(self.is_ready)() {
            Eligibility::Unready
        } else if is_drained(&state, self.consensus.me()) {
            Eligibility::Drained
        } else if (self.is_broker_down)() {
            Eligibility::NoBroker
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

    /// Returns the live nodes' reports about this placement.
    pub(crate) fn probe_reports(self, state: &ClusterState) -> Vec<ProbeReport> {
        let live = state.nodes().values().filter(|node| node.alive);
        let reports = live.map(|node| state.setting_or_default(&PROBE_REPORT.of(node.id)));
        let is_current = |report: &ProbeReport| report.address == self.address && report.epoch == self.assignment.epoch;
        reports.filter(is_current).collect()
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
