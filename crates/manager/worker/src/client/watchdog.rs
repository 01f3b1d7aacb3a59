//! Kills the workers of this node that do not respond. Their operations fail with a recoverable error, and the next
//! operation starts a new worker.

use std::io;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks};

use super::{ManagementWorker, open};
use crate::TaskInfo;
use crate::directory::WorkerDirectory;
use crate::protocol::{FromWorker, OpenRequest, invalid};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The wait for a response is counted in steps, so that a pause of the manager itself counts only once.
const WAIT_STEP: FailureTimeout = FailureTimeout::from_secs(1);
const MAX_IDLE_STEPS: u32 = 10;
/// A worker that is running or waiting for a CPU gets more time.
const MAX_STEPS: u32 = 120;
/// A round can wait for a starting worker, and then for one that hangs.
const MAX_ROUND_AGE: Duration = Duration::from_secs(300);

pub(super) fn start(worker: ManagementWorker, tasks: &Tasks) {
    let job = Job::new("management worker")
        .every(PROBE_INTERVAL)
        .first_delay(PROBE_INTERVAL)
        .max_age(MAX_ROUND_AGE);
    tasks.spawn_job(job, Watchdog { worker });
}

struct Watchdog {
    worker: ManagementWorker,
}

impl Work for Watchdog {
    async fn round(&mut self) -> RoundResult {
        for directory in WorkerDirectory::list(&self.worker.options.data_dir)? {
            // A starting worker has its own, longer timeout.
            drop(self.worker.current.lock().await);
            list_or_kill(&directory).await?;
        }
        Ok(Round::Done)
    }

    /// Closes the worker's standard input, so that it exits after its operations.
    async fn stop(&mut self) {
        let current = self.worker.current.lock().await.take();
        if let Some(mut instance) = current
            && let Err(error) = instance.lifeline.writer.send(&()).await
        {
            tracing::debug!(%error, "failed to tell the management worker that this manager is stopping");
        }
    }
}

/// Returns the operations that a worker holds. A worker that hangs is killed, so that they can run again.
pub(super) async fn list_or_kill(directory: &WorkerDirectory) -> io::Result<Vec<TaskInfo>> {
    let listing = async { open(directory, &OpenRequest::List).await?.reader.receive().await };
    let mut listing = std::pin::pin!(listing);
    let mut idle_steps = 0;
    for _ in 0..MAX_STEPS {
        match tokio::time::timeout(WAIT_STEP.get(), &mut listing).await {
            Ok(Ok((FromWorker::Tasks(tasks), _))) => return Ok(tasks),
            Ok(Ok(_)) => return Err(invalid("the management worker sent an unexpected response")),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
            Ok(Err(_exited)) => return Ok(Vec::new()),
            Err(_elapsed) => {}
        }
        // The worker's lease guard then leaves a worker that lacks CPU time to this function.
        if let Err(error) = tokio::fs::write(directory.watch_file(), "").await {
            tracing::warn!(%error, "failed to mark a slow management worker as watched");
        }
        let is_runnable = directory
            .process()
            .is_some_and(|process| has_runnable_thread(process.pid));
        idle_steps += u32::from(!is_runnable);
        if idle_steps == MAX_IDLE_STEPS {
            break;
        }
    }
    if let Some(process) = directory.process() {
        tracing::warn!(pid = process.pid, "a management worker is not responding; killing it");
        process.kill().await.map_err(io::Error::other)?;
    }
    Ok(Vec::new())
}

/// Looks only at the worker's own threads, because the operations of a hung worker keep running.
fn has_runnable_thread(pid: i32) -> bool {
    conclave_operations::thread_states(pid).contains(&'R')
}
