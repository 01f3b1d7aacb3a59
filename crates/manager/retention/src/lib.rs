//! Deletes history that is older than the configured periods (docs/operations/storage.md#retention).

mod files;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_config::Retention;
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_store::{ExpiringRows, ExpiryCursor, Store, StoreError};
use tokio::sync::watch;
use tokio::time::Instant;

use conclave_settings::{AgreedRetention, LiveSettings};

/// The time for which passes may fail before the status names the task.
const MAX_AGE: Duration = Duration::from_secs(600);
const PASS_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after a batch is this many times its duration, so that a backlog leaves the database to its users.
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_secs(30);

struct Retainer {
    agreed: watch::Receiver<AgreedRetention>,
    /// The periods of the current pass.
    periods: Retention,
    data_dir: PathBuf,
    store: Store,
    /// The position after the newest execution that a pass has examined.
    frontier: ExpiryCursor,
    /// The position from which the executions that earlier passes have kept are examined again.
    revisited: ExpiryCursor,
}

/// Starts the task, which waits until `schema` is set.
pub fn start(settings: &LiveSettings, store: &Store, schema: &watch::Receiver<bool>, tasks: &Tasks) {
    let config = settings.current();
    let retainer = Retainer {
        agreed: settings.agreed_retention(),
        periods: config.retention.clone(),
        data_dir: config.data_dir.clone(),
        store: store.clone(),
        frontier: ExpiryCursor::default(),
        revisited: ExpiryCursor::default(),
    };
    tasks.spawn_job(job().needs(schema), retainer);
}

fn job() -> Job {
    Job::new("retention").every(PASS_INTERVAL).max_age(MAX_AGE)
}

impl Work for Retainer {
    async fn round(&mut self) -> RoundResult {
        let previous_days = self.periods.executions_days;
        self.periods = match &*self.agreed.borrow_and_update() {
            Some(config) => config.retention.clone(),
            None => paused(&self.periods),
        };
        if self.periods.executions_days != previous_days {
            self.frontier = ExpiryCursor::default();
        }
        // A pass through a backlog can take hours, and must not continue with periods that no longer apply.
        let mut agreed = self.agreed.clone();
        tokio::select! {
            biased;
            () = job::changed(&mut agreed) => Ok(Round::More),
            result = self.run_pass() => result,
        }
    }

    async fn wake(&mut self) {
        job::changed(&mut self.agreed).await;
    }
}

/// Returns the periods with which nothing expires. The size of this machine's log files needs no agreement.
fn paused(periods: &Retention) -> Retention {
    Retention {
        metrics_days: 0,
        events_days: 0,
        executions_days: 0,
        audit_days: 0,
        diagnostics_days: 0,
        server_log_size: periods.server_log_size,
    }
}

impl Retainer {
    async fn run_pass(&mut self) -> RoundResult {
        // A failure in one place must not keep the other from being cleaned up.
        let files = self.expire_files().await;
        let rows = self.expire_rows().await.context("delete old rows");
        files.and(rows).context("failed to delete old history")?;
        Ok(Round::Done)
    }

    async fn expire_files(&self) -> Result<()> {
        let periods = self.periods.clone();
        let data_dir = self.data_dir.clone();
        // Logs are rotated even while the database is down, which the expiry of rows reports.
        let now = self.store.expiry_time().await.unwrap_or_default();
        tokio::task::spawn_blocking(move || files::expire(&data_dir, &periods, now)).await?
    }

    async fn expire_rows(&mut self) -> Result<(), StoreError> {
        let store = &self.store;
        let periods = &self.periods;
        while paced(store.execution_counts_merge()).await? {}
        self.expire(ExpiringRows::FORGOTTEN_LOGINS, 1).await?;
        self.expire(ExpiringRows::AUDIT, periods.audit_days).await?;
        self.expire(ExpiringRows::LOG_BUNDLES, periods.diagnostics_days).await?;
        while paced(store.events_expire(periods.events_days)).await? > 0 {}
        let days = periods.executions_days;
        if days > 0 {
            self.expire_new_executions(days).await?;
            self.revisit_kept_executions(days).await?;
        }
        self.expire(ExpiringRows::OF_EXECUTIONS, days).await
    }

    /// Examines the executions that have become old enough since the last pass.
    async fn expire_new_executions(&mut self, days: u16) -> Result<(), StoreError> {
        while let Some(next) = paced(self.store.executions_expire(days, self.frontier)).await? {
            self.frontier = next;
        }
        Ok(())
    }

    /// Examines kept executions again, until a batch has nothing to delete. Every deployment keeps some, so reading all
    /// of them in each pass would cost more with each deployment.
    async fn revisit_kept_executions(&mut self, days: u16) -> Result<(), StoreError> {
        let mut has_restarted = false;
        loop {
            let next = paced(self.store.executions_expire(days, self.revisited)).await?;
            self.revisited = next.unwrap_or_default();
            match next {
                Some(next) if next.has_deleted => {}
                None if !has_restarted => has_restarted = true,
                _ => return Ok(()),
            }
        }
    }

    /// Deletes the expired rows of these tables. With 0 days, it keeps all of them.
    async fn expire(&self, tables: &[ExpiringRows], days: u16) -> Result<(), StoreError> {
        for rows in tables.iter().filter(|_| days > 0) {
            while paced(self.store.rows_expire(*rows, days)).await? {}
        }
        Ok(())
    }
}

/// Runs one batch, and then pauses in proportion to its duration. A backlog of any length does not make the task
/// overdue, but a batch that hangs does.
async fn paced<T>(batch: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    let started = Instant::now();
    let result = progress::allow(progress::MAX_AGE, batch).await?;
    let pause = (started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
    progress::idle(tokio::time::sleep(pause)).await;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use conclave_runtime::job::from_fn;
    use tokio::time::sleep;

    use super::*;

    /// Returns whether the task is overdue after it has repeated `pass` for twice its limit.
    async fn becomes_overdue<F>(pass: fn() -> F) -> bool
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let tasks = Tasks::new("test");
        tasks.spawn_job(job(), from_fn(pass, |pass| pass()));
        sleep(2 * MAX_AGE).await;
        tasks.progress()[0].overdue.is_some()
    }

    async fn endless_backlog(batch_duration: Duration) -> Result<()> {
        loop {
            let batch = async {
                sleep(batch_duration).await;
                Ok(())
            };
            paced(batch).await?;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn passes_that_keep_failing_or_hang_make_the_task_overdue() {
        assert!(becomes_overdue(|| async { anyhow::bail!("permission denied") }).await);
        assert!(becomes_overdue(|| endless_backlog(10 * MAX_AGE)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn passes_that_fail_slowly_make_the_task_overdue_until_one_succeeds() {
        let repaired_at = Instant::now() + 2 * MAX_AGE;
        let pass = move || async move {
            let batch = async {
                sleep(Duration::from_secs(60)).await;
                Ok(())
            };
            paced(batch).await?;
            anyhow::ensure!(Instant::now() > repaired_at, "permission denied");
            Ok(())
        };
        let tasks = Tasks::new("test");
        tasks.spawn_job(job(), from_fn(pass, |pass| pass()));
        tokio::time::sleep_until(repaired_at).await;
        assert!(tasks.progress()[0].overdue.is_some());
        sleep(MAX_AGE).await;
        assert_eq!(tasks.progress()[0].overdue, None);
    }

    #[tokio::test(start_paused = true)]
    async fn passes_that_succeed_or_work_through_a_backlog_do_not() {
        assert!(!becomes_overdue(|| async { Ok(()) }).await);
        assert!(!becomes_overdue(|| endless_backlog(Duration::from_secs(60))).await);
    }
}
