//! The job that restarts the broker. A round lasts until the server passes its next health check, or fails.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Backoff, Tasks};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Supervisor;
use super::process::Server;
use crate::error::MessagingError;

const MAX_START_DELAY: Duration = Duration::from_secs(10);
const INITIAL_RESTART_DELAY: Duration = Duration::from_millis(200);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// The restart backoff is reset after the server has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

pub(super) fn start(supervisor: Supervisor, tasks: &Tasks) {
    let work = BrokerJob {
        start_after: supervisor.options.start_after.clone(),
        supervisor: Arc::new(supervisor),
        run: None,
        backoff: Backoff::new(INITIAL_RESTART_DELAY, MAX_RESTART_DELAY),
        delay: Duration::ZERO,
    };
    tasks.spawn_job(Job::new("broker"), work);
}

struct BrokerJob {
    supervisor: Arc<Supervisor>,
    /// Only the first round waits for this signal.
    start_after: Option<watch::Receiver<bool>>,
    run: Option<ServerRun>,
    /// The driver's own backoff would be reset by the first health check of a server that keeps crashing.
    backoff: Backoff,
    /// The delay is zero while a server runs, because only a round polls its supervision.
    delay: Duration,
}

/// The supervision of one server process. It spans rounds, so that a round never cancels a change of the password.
struct ServerRun {
    started: Instant,
    failure: BoxFuture<'static, MessagingError>,
}

impl ServerRun {
    fn new(supervisor: &Arc<Supervisor>) -> Self {
        let supervisor = Arc::clone(supervisor);
        Self {
            started: Instant::now(),
            failure: async move { supervisor.supervise_once().await }.boxed(),
        }
    }
}

impl Work for BrokerJob {
    async fn round(&mut self) -> RoundResult {
        let supervisor = &self.supervisor;
        if let Some(mut start_after) = self.start_after.take()
            && Server::find_running(&supervisor.layout).is_none()
        {
            // The server starts now, whether the signal arrived or the wait timed out.
            let _ready_or_elapsed = tokio::time::timeout(MAX_START_DELAY, start_after.wait_for(|ready| *ready)).await;
        }
        self.delay = Duration::ZERO;
        let run = self.run.get_or_insert_with(|| ServerRun::new(supervisor));
        let error = tokio::select! {
            biased;
            () = supervisor.health_check_passed.notified() => {
                supervisor.renew_certificate()?;
                return Ok(Round::Done);
            }
            error = &mut run.failure => error,
        };
        if run.started.elapsed() > STABLE_AFTER {
            self.backoff.reset();
        }
        self.run = None;
        self.delay = self.backoff.next_delay();
        supervisor.record_failure(&error);
        Err(error.into())
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }

    async fn stop(&mut self) {
        self.run = None;
        self.supervisor.shut_down().await;
    }
}
