//! Checks continuously whether this node can query the database.

use std::time::Duration;

use conclave_runtime::{FailureTimeout, Tasks};
use conclave_store::Store;
use tokio::sync::watch;
use tokio::time::Instant;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long queries may fail before the node stops being ready. Requests wait through a normal failover.
const READY_GRACE_PERIOD: FailureTimeout = FailureTimeout::from_secs(2);
/// How long queries may fail before other nodes take over this node's executions.
const UNREACHABLE_AFTER: FailureTimeout = FailureTimeout::from_secs(10);

/// The result of the probes so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StoreHealth {
    /// Whether the last probe succeeded.
    pub(crate) responds: bool,
    /// How long the probes have been failing since the last success or switchover, or `None` before the first success.
    failing_for: Option<Duration>,
}

impl StoreHealth {
    pub(crate) fn is_ready(self) -> bool {
        self.failing_for.is_some_and(|time| time < READY_GRACE_PERIOD.get())
    }
}

/// The running probe.
#[derive(Clone)]
pub(crate) struct StoreProbe {
    health: watch::Receiver<StoreHealth>,
    started: Instant,
}

impl StoreProbe {
    /// Starts probing. `write_pause` is set during a switchover, which does not count as a failure.
    pub(crate) fn start(store: Store, write_pause: watch::Receiver<bool>, tasks: &Tasks) -> Self {
        let ((publish, health), shutdown) = (watch::channel(StoreHealth::default()), tasks.shutdown());
        tasks.spawn_critical("store probe", async move {
            let mut last_success = None;
            while !shutdown.is_requested() {
                let was_paused = *write_pause.borrow();
                let responds = store.is_ready().await;
                if responds || (last_success.is_some() && (was_paused || *write_pause.borrow())) {
                    last_success = Some(Instant::now());
                }
                publish.send_replace(StoreHealth {
                    responds,
                    failing_for: last_success.map(|at| at.elapsed()),
                });
                shutdown.sleep(PROBE_INTERVAL).await;
            }
        });
        Self {
            health,
            started: Instant::now(),
        }
    }

    pub(crate) fn health(&self) -> StoreHealth {
        *self.health.borrow()
    }

    /// Returns whether the probes have been failing for much longer than a failover takes.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.health().failing_for.unwrap_or_else(|| self.started.elapsed()) >= UNREACHABLE_AFTER.get()
    }
}
