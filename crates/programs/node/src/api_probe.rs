//! Checks continuously whether this node can serve a request: whether its threads get to run, and its pool has a
//! connection to spare.

use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, WaitTimer};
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
    pub(crate) fn start(store: Store, schema: &watch::Receiver<bool>, services: &Tasks, observer: &Tasks) -> Self {
        let timer = WaitTimer::default();
        let prober = Prober {
            store,
            services: services.clone(),
            timer: timer.clone(),
        };
        observer.spawn_job(Job::new(TASK).every(INTERVAL).needs(schema).quiet(), prober);
        Self(timer)
    }

    /// Returns the time since the first probe that has not succeeded, once that is too long.
    pub(crate) fn failing_for(&self) -> Option<Duration> {
        Some(self.0.current()).filter(|wait| *wait >= GRACE_PERIOD.get())
    }
}

struct Prober {
    store: Store,
    services: Tasks,
    timer: WaitTimer,
}

impl Work for Prober {
    async fn round(&mut self) -> RoundResult {
        self.timer.set_waiting(true);
        let store = self.store.clone();
        let shutdown = self.services.shutdown();
        let request = async move { shutdown.run_until(store.ping()).await };
        let response = self.services.spawn(TASK, request).join().await?;
        response.ok_or("the API is stopping")??;
        self.timer.set_waiting(false);
        Ok(Round::Done)
    }
}
