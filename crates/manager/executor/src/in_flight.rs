//! Counts unfinished work.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of guards that exist.
#[derive(Default)]
pub(crate) struct InFlight(Arc<AtomicUsize>);

/// Is counted until it is dropped.
#[must_use]
pub(crate) struct InFlightGuard(Arc<AtomicUsize>);

impl InFlight {
    pub(crate) fn enter(&self) -> InFlightGuard {
        self.0.fetch_add(1, Ordering::SeqCst);
        InFlightGuard(Arc::clone(&self.0))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
