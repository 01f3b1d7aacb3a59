//! The work in progress that a release of space must respect, and the space that rejected writes have needed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::FileSyncError;
use crate::reader::ChunkSources;

/// A pin expires, so that an unreachable backup target cannot keep a disk full.
const MAX_PIN_AGE: Duration = Duration::from_secs(600);

/// A guard that marks an upload or a synchronization as in progress until it is dropped.
pub struct Transfer {
    _started: Arc<Instant>,
}

#[derive(Default)]
pub(crate) struct Activity {
    /// The start times, oldest first.
    transfers: Mutex<Vec<Weak<Instant>>>,
    pins: Mutex<Vec<(Instant, Weak<ClusterState>)>>,
    needed_bytes: AtomicU64,
    pub(super) freeable_bytes: AtomicU64,
}

impl Activity {
    pub(crate) fn begin_transfer(&self) -> Transfer {
        let mut transfers = self.transfers.lock();
        let started = Arc::new(Instant::now());
        transfers.retain(|transfer| transfer.strong_count() > 0);
        transfers.push(Arc::downgrade(&started));
        Transfer { _started: started }
    }

    /// Returns the age of this node's oldest transfer, or zero if it has none.
    pub(crate) fn oldest_transfer(&self) -> Duration {
        let oldest = self.transfers.lock().iter().find_map(Weak::upgrade);
        oldest.map_or(Duration::ZERO, |started| started.elapsed())
    }

    pub(crate) fn pin(&self, state: &Arc<ClusterState>) {
        let mut pins = self.pins.lock();
        pins.retain(|(_, pinned)| pinned.strong_count() > 0);
        pins.push((Instant::now(), Arc::downgrade(state)));
    }

    pub(super) fn pinned_states(&self) -> Vec<Arc<ClusterState>> {
        let pins = self.pins.lock();
        let recent = pins.iter().filter(|(since, _)| since.elapsed() < MAX_PIN_AGE);
        recent.filter_map(|(_, state)| state.upgrade()).collect()
    }

    pub(crate) fn report_shortage(&self, error: &FileSyncError) {
        if let FileSyncError::DiskFull { needed, .. } = error {
            self.needed_bytes.fetch_max(*needed, Ordering::Relaxed);
        }
    }

    pub(super) fn take_needed_bytes(&self) -> u64 {
        self.needed_bytes.swap(0, Ordering::Relaxed)
    }
}

impl ChunkSources {
    /// Returns the age of the oldest transfer in the cluster. A node that does not respond counts as `if_unknown`.
    pub(crate) async fn oldest_transfer(&self, if_unknown: Duration) -> Duration {
        let own_age = self.store.activity().oldest_transfer();
        let others = self.peers.others();
        let requests = others.into_iter().map(|node| self.peers.oldest_transfer(node));
        let responses = futures::future::join_all(requests).await;
        let ages = responses.into_iter().map(|age| age.unwrap_or(if_unknown));
        ages.fold(own_age, Duration::max)
    }
}
