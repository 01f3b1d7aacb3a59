//! Wakes the blocking queries that a change affects, and no others.
//!
//! Each waiter subscribes to a [`Topic`]. When the state changes, the two versions are compared, at a cost proportional
//! to their difference, and the topics that differ are notified. A write wakes only the watchers of its key and of that
//! key's prefixes, regardless of how many other watchers there are.

mod subscribers;
mod topic;

use std::sync::Arc;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::consul::ConsulState;
use conclave_runtime::Shutdown;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use subscribers::{SharedIndex, Topics};
pub(crate) use topic::Topic;

/// The registry of waiters. It is cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct WatchHub {
    topics: Arc<Mutex<Topics>>,
}

/// A subscription to a topic. Dropping it unsubscribes.
pub(crate) struct Waiter {
    hub: WatchHub,
    topic: Topic,
    woken: watch::Receiver<SharedIndex>,
}

impl WatchHub {
    fn lock(&self) -> MutexGuard<'_, Topics> {
        self.topics.lock()
    }

    /// Subscribes to `topic`. Every later change wakes the waiter, so the caller must read the state after this call.
    pub(crate) fn subscribe(&self, topic: Topic) -> Waiter {
        let woken = self.lock().subscribe(&topic);
        Waiter {
            hub: self.clone(),
            topic,
            woken,
        }
    }

    /// Returns the number of waiters.
    pub(crate) fn waiters(&self) -> usize {
        self.lock().waiters()
    }

    /// Wakes the waiters of every topic that differs between `old` and `new`.
    pub(crate) fn wake(&self, old: &ConsulState, new: &ConsulState) {
        let topics = self.lock();
        if topics.waiters() > 0 {
            topics.wake(old, new);
        }
    }

    /// Watches the state and wakes waiters until shutdown.
    pub(crate) async fn run(self, mut state: watch::Receiver<Arc<ClusterState>>, shutdown: Shutdown) {
        let mut previous = Arc::clone(&state.borrow_and_update());
        while let Some(Ok(())) = shutdown.run_until(state.changed()).await {
            let current = Arc::clone(&state.borrow_and_update());
            self.wake(previous.consul(), current.consul());
            previous = current;
        }
    }
}

impl Waiter {
    /// Returns the topic's index. If it is already outdated, [`Self::woken`] is about to return.
    pub(crate) fn index(&mut self, latest_state: impl FnOnce() -> Arc<ClusterState>) -> u64 {
        let shared = Arc::clone(&self.woken.borrow_and_update());
        *shared.get_or_init(|| self.topic.index(latest_state().consul()))
    }

    /// Waits until the topic has changed since the last call of [`Self::index`].
    pub(crate) async fn woken(&mut self) {
        if self.woken.changed().await.is_err() {
            // This cannot happen, because the channel exists as long as it has a waiter.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.hub.lock().unsubscribe(&self.topic);
    }
}
