//! Runs the [`DriverTask`] as a background job.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Shutdown, Tasks};
use tokio::sync::watch;

use super::task::DriverTask;
use crate::MAX_TASK_AGE;

pub(super) fn start(task: DriverTask, tasks: &Tasks) {
    let job = Job::new("database driver").max_age(MAX_TASK_AGE).handles_shutdown();
    let work = DriverJob {
        state: task.shared.state.clone(),
        task,
        shutdown: tasks.shutdown(),
        is_first_round: true,
        delay: Duration::ZERO,
    };
    tasks.spawn_job(job, work);
}

struct DriverJob {
    task: DriverTask,
    state: watch::Receiver<Arc<ClusterState>>,
    shutdown: Shutdown,
    is_first_round: bool,
    delay: Duration,
}

impl Work for DriverJob {
    async fn round(&mut self) -> RoundResult {
        // The server must not keep running without Raft, which closes this channel when it stops.
        if self.state.has_changed().is_err() {
            return Ok(Round::Stopped);
        }
        if std::mem::take(&mut self.is_first_round)
            && let Err(error) = self.task.programs.abandon_upgrade().await
        {
            self.task.report_error(Some(error));
        }
        let Some(delay) = self.task.advance(&self.shutdown).await else {
            return Ok(Round::Stopped);
        };
        self.delay = delay;
        // A step that fails has its own cause in the server's status, so it does not fail the round as well.
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        tokio::select! {
            () = self.task.shared.wake.notified() => {}
            _changed_or_stopped = self.state.changed() => {}
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }

    async fn stop(&mut self) {
        self.task.shut_down().await;
    }
}
