//! The probes that measure whether this node works, and what follows from them for its readiness.

use conclave_consensus::Consensus;
use tokio::sync::watch;

use crate::api_probe::ApiProbe;
use crate::disk::DiskProbe;
use crate::store_probe::{StoreProbe, UNREACHABLE_AFTER};

/// The running probes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Monitors {
    pub(crate) store: StoreProbe,
    pub(crate) api: ApiProbe,
    pub(crate) disk: DiskProbe,
    pub(crate) is_file_port_blocked: watch::Receiver<bool>,
    pub(crate) schema: watch::Receiver<bool>,
    pub(crate) is_claim_checked: watch::Receiver<bool>,
    pub(crate) consensus: Consensus,
}

impl Monitors {
    /// Returns whether a request to this node would succeed.
    pub(crate) fn is_ready(&self) -> bool {
        let does_disk_work = self.disk.hung_for().is_none() && !self.disk.is_full();
        let can_store_files = does_disk_work && !*self.is_file_port_blocked.borrow();
        let has_database = *self.schema.borrow() && self.store.is_ready();
        has_database && self.api.failing_for().is_none() && can_store_files && !self.consensus.is_leader_unreachable()
    }

    /// Returns whether other nodes should take over this node's executions.
    pub(crate) fn cannot_commit(&self) -> bool {
        let is_disk_lost = self.disk.hung_for().is_some_and(|time| time >= UNREACHABLE_AFTER.get());
        self.store.is_unreachable()
            || *self.is_file_port_blocked.borrow()
            || is_disk_lost
            || self.disk.is_out_of_inodes()
    }
}
