//! Promotes queued and scheduled executions. It is a job of its own, so that a large promotion does not delay the
//! claims of executions that are already pending.

use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};

use crate::handle::Executor;
use crate::supervisor::POLL_INTERVAL;

struct Promotion(Executor);

impl Work for Promotion {
    async fn round(&mut self) -> RoundResult {
        self.0.store().executions_promote().await?;
        Ok(Round::Done)
    }

    /// Each poll of the supervisor that finds a waiting execution requests a round.
    async fn wake(&mut self) {
        self.0.inner.promotion_wake.notified().await;
    }
}

impl Executor {
    pub(crate) fn start_promotion_job(&self, tasks: &Tasks) {
        let job = Job::new("execution queue").retry_after(POLL_INTERVAL).quiet();
        tasks.spawn_job(job, Promotion(self.clone()));
    }
}
