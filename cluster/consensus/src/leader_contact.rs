//! The time at which this node last received a message from its leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Clones share the same time.
#[derive(Clone, Default)]
pub(crate) struct LastLeaderContact(Arc<Mutex<Option<Instant>>>);

impl LastLeaderContact {
    pub(crate) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns the time since the last contact, or `None` if there has been none.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        let last = *self.0.lock();
        last.map(|last| last.elapsed())
    }
}
