//! Converts the data of earlier releases, after the schema's migration (docs/development/adding-a-migration.md).
//!
//! Each conversion finds its work in the data itself, and not in a version number. It can therefore run on all nodes at
//! once, continues after a crash, and runs again when a restore has brought old data back.

mod local_directories;
mod manifest_directories;

use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_store::Store;
use conclave_workdirs::{OldDirectories, Workdirs};
use tokio::sync::watch;

use local_directories::LocalDirectories;

/// A node serves after this time even if its first round is still running. Only the deployments that are not converted
/// yet keep waiting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(60);
const MIN_DELAY: Duration = Duration::from_millis(500);
const MAX_AGE: Duration = Duration::from_secs(300);

/// Starts the conversions. The returned flag follows `schema` once their first round has ended, with any result.
pub(crate) fn start(
    workdirs: &Workdirs,
    store: &Store,
    schema: &watch::Receiver<bool>,
    tasks: &Tasks,
) -> watch::Receiver<bool> {
    let (round_ended, has_round_ended) = watch::channel(false);
    let job = Job::new("data migrations")
        .needs(schema)
        .every(INTERVAL)
        .min_delay(MIN_DELAY)
        .backoff(MIN_DELAY, INTERVAL)
        .max_age(MAX_AGE)
        .long_rounds(progress::LONG_ROUND)
        .quiet();
    let migrations = Migrations {
        directories: OldDirectories::new(workdirs, tasks),
        local: LocalDirectories::new(store.clone()),
        round_ended,
        has_failed: false,
    };
    tasks.spawn_job(job, migrations);

    let (ready, is_ready) = watch::channel(false);
    let waiting = report_ready(schema.clone(), has_round_ended, ready);
    tasks.spawn("data migrations at startup", tasks.until_shutdown(waiting));
    is_ready
}

async fn report_ready(
    mut schema: watch::Receiver<bool>,
    mut has_round_ended: watch::Receiver<bool>,
    ready: watch::Sender<bool>,
) {
    if schema.wait_for(|is_ready| *is_ready).await.is_err() {
        return;
    }
    let first_round = has_round_ended.wait_for(|has_ended| *has_ended);
    if tokio::time::timeout(STARTUP_TIMEOUT, first_round).await.is_err() {
        tracing::info!("the conversion of old data continues in the background");
    }
    ready.send_replace(true);
}

struct Migrations {
    directories: OldDirectories,
    local: LocalDirectories,
    round_ended: watch::Sender<bool>,
    has_failed: bool,
}

impl Work for Migrations {
    async fn round(&mut self) -> RoundResult {
        // A local directory is merged into its deployment's tree, so the import comes first.
        let imported = manifest_directories::import_all(&self.directories).await;
        let adopted = self.local.adopt_all(&self.directories).await;
        self.round_ended.send_replace(true);
        self.has_failed = imported.is_err() || adopted.is_err();
        imported?;
        adopted?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        // The blocked readers of a damaged directory keep requesting its import, and must not shorten the backoff.
        if self.has_failed {
            std::future::pending::<()>().await;
        }
        self.directories.import_requested().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_waits_for_the_schema_and_for_a_limited_time_for_the_first_round() {
        for is_round_hanging in [false, true] {
            let (schema, has_schema) = watch::channel(false);
            let (round_ended, has_round_ended) = watch::channel(false);
            let (ready, is_ready) = watch::channel(false);
            let observe = async {
                tokio::time::sleep(2 * STARTUP_TIMEOUT).await;
                schema.send_replace(true);
                tokio::time::sleep(STARTUP_TIMEOUT / 4).await;
                assert!(!*is_ready.borrow());
                round_ended.send_replace(!is_round_hanging);
                tokio::time::sleep(STARTUP_TIMEOUT / 4).await;
                assert_eq!(*is_ready.borrow(), !is_round_hanging);
            };
            tokio::join!(report_ready(has_schema, has_round_ended, ready), observe);
            assert!(*is_ready.borrow());
        }
    }
}
