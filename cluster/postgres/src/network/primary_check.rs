//! Confirms through Raft that this node routes to the current primary.
//!
//! A deposed primary can no longer commit, but it responds to reads until its node learns of the change. Work that
//! commits nothing therefore needs other evidence that it has seen every acknowledged write.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_consensus::Consensus;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{ISOLATION_TIMEOUT, RETRY_INTERVAL, Route};

/// The shortest time that a promotion takes. If a linearizable read finds no change in progress, no other primary can
/// commit for this long after the read began. It does not scale, because the nodes' scales can differ.
pub(crate) const MIN_PROMOTION_TIME: Duration = Duration::from_millis(10);

/// The result of a linearizable read of the replication configuration.
#[derive(Debug, Clone, Copy)]
pub(super) struct CurrentPrimary {
    primary: Option<NodeId>,
    is_changing: bool,
}

#[derive(Default)]
struct Reads {
    /// The last confirmed primary, and the time until which no other one can have committed.
    confirmed: Option<(NodeId, Instant)>,
    /// Delivers the result of the next read, which has not begun yet.
    next: watch::Sender<Option<CurrentPrimary>>,
}

/// Checks the routes of requests. A node runs one linearizable read at a time, and all waiting requests share it.
#[derive(Clone)]
pub struct PrimaryCheck {
    routes: watch::Receiver<Route>,
    reads: Arc<Mutex<Reads>>,
    wake: Arc<Notify>,
}

impl PrimaryCheck {
    pub(super) fn new(routes: watch::Receiver<Route>) -> Self {
        Self {
            routes,
            reads: Arc::default(),
            wake: Arc::default(),
        }
    }

    /// Starts a check, which runs beside the caller's queries. The future returns whether those queries have seen
    /// every write that was acknowledged before this call. It returns `false` if no majority responds.
    pub fn begin(&self) -> impl Future<Output = bool> + Send + use<> {
        let routed = self.routes.borrow().primary;
        let pending = self.request_read(routed);
        async move {
            let Some(mut read) = pending else {
                return true;
            };
            let waiting = tokio::time::timeout(ISOLATION_TIMEOUT.get(), read.wait_for(Option::is_some));
            let Ok(Ok(current)) = waiting.await else {
                return false;
            };
            routed.is_some() && current.is_some_and(|current| current.primary == routed)
        }
    }

    /// Returns the channel of the next read, or `None` if the last read still confirms the routed primary.
    fn request_read(&self, routed: Option<NodeId>) -> Option<watch::Receiver<Option<CurrentPrimary>>> {
        let reads = self.reads.lock();
        if let Some((primary, valid_until)) = reads.confirmed
            && routed == Some(primary)
            && Instant::now() < valid_until
        {
            return None;
        }
        self.wake.notify_one();
        Some(reads.next.subscribe())
    }

    /// Runs the requested reads, and never returns.
    pub(super) async fn serve<F: Future<Output = CurrentPrimary>>(self, mut read: impl FnMut() -> F) {
        loop {
            self.wake.notified().await;
            let waiters = std::mem::take(&mut self.reads.lock().next);
            let valid_until = Instant::now() + MIN_PROMOTION_TIME;
            let current = read().await;
            let stable_primary = current.primary.filter(|_| !current.is_changing);
            self.reads.lock().confirmed = stable_primary.map(|primary| (primary, valid_until));
            waiters.send_replace(Some(current));
        }
    }
}

/// Reads the replication configuration, and retries until a majority responds.
pub(super) async fn read_current_primary(consensus: &Consensus) -> CurrentPrimary {
    let mut leadership = consensus.leadership();
    loop {
        let leader = leadership.borrow_and_update().leader;
        // A frozen leader does not respond, and waiting for it must not prolong a failover.
        let is_replaced = async { leadership.wait_for(|view| view.leader != leader).await.is_ok() };
        let result = tokio::select! {
            result = consensus.linearizable() => result,
            true = is_replaced => continue,
        };
        match result {
            Ok(state) => {
                let database = state.database();
                return CurrentPrimary {
                    primary: database.replication_config.as_ref().map(|config| config.primary),
                    is_changing: database.change.is_some(),
                };
            }
            Err(error) => tracing::debug!(%error, "failed to confirm the primary; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use conclave_runtime::Tasks;
    use futures::future::join_all;

    use super::*;

    const OLD: NodeId = NodeId(1);
    const NEW: NodeId = NodeId(2);
    const READ_TIME: Duration = Duration::from_millis(2);

    /// A node that routes to [`OLD`], and the cluster that responds to its reads.
    struct Fixture {
        check: PrimaryCheck,
        cluster: Arc<Mutex<Cluster>>,
        _tasks: Tasks,
    }

    struct Cluster {
        current: CurrentPrimary,
        has_majority: bool,
        reads: usize,
    }

    async fn respond(cluster: Arc<Mutex<Cluster>>) -> CurrentPrimary {
        cluster.lock().reads += 1;
        let current = cluster.lock().current;
        tokio::time::sleep(READ_TIME).await;
        if !cluster.lock().has_majority {
            std::future::pending::<()>().await;
        }
        current
    }

    fn start() -> Fixture {
        let route = Route {
            primary: Some(OLD),
            ..Route::default()
        };
        let check = PrimaryCheck::new(watch::channel(route).1);
        let cluster = Arc::new(Mutex::new(Cluster {
            current: CurrentPrimary {
                primary: Some(OLD),
                is_changing: false,
            },
            has_majority: true,
            reads: 0,
        }));
        let tasks = Tasks::new("test");
        let responder = Arc::clone(&cluster);
        tasks.spawn("reads", check.clone().serve(move || respond(Arc::clone(&responder))));
        Fixture {
            check,
            cluster,
            _tasks: tasks,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_a_read_until_another_primary_could_commit() {
        let node = start();
        let results = join_all((0..100).map(|_| node.check.begin())).await;
        assert_eq!(results, [true; 100]);
        assert!(node.check.begin().await);
        assert_eq!(node.cluster.lock().reads, 1);

        // The period counts from the start of the read, not from its response.
        tokio::time::sleep(MIN_PROMOTION_TIME.saturating_sub(READ_TIME)).await;
        node.cluster.lock().current.primary = Some(NEW);
        assert!(!node.check.begin().await);
        assert!(!node.check.begin().await, "the node still routes to the old primary");
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_during_a_change_confirms_no_later_request() {
        let node = start();
        node.cluster.lock().current.is_changing = true;
        let earlier = node.check.begin();
        tokio::time::sleep(READ_TIME / 2).await;
        node.cluster.lock().current.primary = Some(NEW);
        let during_read = node.check.begin();
        assert!(earlier.await);
        let after_read = node.check.begin();
        assert!(!during_read.await);
        assert!(!after_read.await);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_confirmed_without_a_majority() {
        let node = start();
        node.cluster.lock().has_majority = false;
        assert!(!node.check.begin().await);
    }
}
