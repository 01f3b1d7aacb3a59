//! Checks continuously whether this node can serve a request: whether its threads get to run, and its pool has a
//! connection to spare.

use std::time::Duration;

use conclave_runtime::{FailureTimeout, Tasks, WaitTimer, progress};
use conclave_store::Store;
use tokio::sync::watch;

/// The name of the periodic task.
pub(crate) const TASK: &str = "API probe";
const INTERVAL: Duration = Duration::from_secs(1);
/// How long the probes may fail or wait before the node stops being ready.
const GRACE_PERIOD: FailureTimeout = FailureTimeout::from_secs(5);

/// The running probe. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ApiProbe(WaitTimer);

impl ApiProbe {
    /// Starts probing. The probe is timed by `observer`, which must not share its threads with `services`.
    pub(crate) fn start(store: Store, mut schema: watch::Receiver<bool>, services: &Tasks, observer: &Tasks) -> Self {
        let probe = Self(WaitTimer::default());
        let timer = probe.0.clone();
        let services = services.clone();
        let probing = async move {
            drop(progress::idle(schema.wait_for(|ready| *ready)).await);
            loop {
                timer.set_waiting(true);
                let store = store.clone();
                let shutdown = services.shutdown();
                let request = services.spawn(TASK, async move { shutdown.run_until(store.revision()).await });
                if let Ok(Some(result)) = request.join().await {
                    timer.set_waiting(progress::record(result).is_err());
                }
                tokio::time::sleep(INTERVAL).await;
            }
        };
        observer.spawn_periodic(TASK, progress::MAX_AGE, observer.until_shutdown(probing));
        probe
    }

    /// Returns the time since the first probe that has not succeeded, once that is too long.
    pub(crate) fn failing_for(&self) -> Option<Duration> {
        Some(self.0.current()).filter(|wait| *wait >= GRACE_PERIOD.get())
    }
}
