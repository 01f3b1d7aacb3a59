//! The task that archives the cluster state while this node has the primary.

use std::convert::Infallible;
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_runtime::{Backoff, Tasks, clock, progress};
use conclave_status::details::StateArchiveDetails;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::Client;

use super::sampler::{self, Queue, Sample};
use super::writer::Writer;
use crate::schedule::BackupStatus;
use crate::wal_archiver::connect;
use crate::{ArchiveOptions, BackupError};

const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum delay before changes are written to the archive. If the primary's node crashes, unwritten changes lose their
/// exact WAL position.
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for which the WAL archiver waits for a large upload.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// Handle to the state archiver task.
pub(crate) struct StateArchiver {
    /// The position up to which the WAL archiver needs the state.
    flush_target: watch::Sender<Lsn>,
    status: watch::Receiver<StateArchiveDetails>,
    /// The task's archived position when a flush last timed out.
    stalled_at: std::sync::Mutex<Option<Lsn>>,
}

impl StateArchiver {
    pub(crate) fn start(options: &ArchiveOptions, backups: watch::Receiver<BackupStatus>, tasks: &Tasks) -> Self {
        let (flush_target, status) = (watch::Sender::new(Lsn(0)), watch::Sender::default());
        let archiver = Self {
            flush_target: flush_target.clone(),
            status: status.subscribe(),
            stalled_at: std::sync::Mutex::default(),
        };
        let task = StateArchiverTask {
            options: options.clone(),
            backups,
            flush_target,
            status,
        };
        let archiving = tasks.until_shutdown(async move { task.run().await });
        // The first round uploads all files.
        tasks.spawn_periodic("state archiver", progress::LONG_ROUND, archiving);
        archiver
    }

    pub(crate) fn status(&self) -> watch::Receiver<StateArchiveDetails> {
        self.status.clone()
    }

    /// Waits until the state is archived up to a position. Returns early on an error or a timeout, because WAL must not
    /// accumulate in the meantime.
    pub(crate) async fn flush(&self, position: Lsn) {
        self.flush_target.send_replace(position);
        let stalled_at = || {
            self.stalled_at
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner)
        };
        let mut status = self.status.clone();
        let before = status.borrow().archived_until;
        if *stalled_at() == Some(before) {
            return;
        }
        let is_done = |status: &StateArchiveDetails| status.archived_until >= position || status.error.is_some();
        if tokio::time::timeout(FLUSH_TIMEOUT, status.wait_for(is_done))
            .await
            .is_err()
        {
            *stalled_at() = Some(before);
        }
    }
}

struct StateArchiverTask {
    options: ArchiveOptions,
    backups: watch::Receiver<BackupStatus>,
    flush_target: watch::Sender<Lsn>,
    status: watch::Sender<StateArchiveDetails>,
}

/// Pending work, which is preserved when the writer is reopened after an error.
struct Backlog {
    queue: watch::Sender<Queue>,
    /// IDs of the newest backup after which a full record was written, and of the oldest backup at the last pruning.
    seen_backups: (Option<String>, Option<String>),
}

impl StateArchiverTask {
    async fn run(&self) {
        loop {
            if let Some(epoch) = self.options.database.serving_epoch() {
                let deposed = async {
                    while self.options.database.serving_epoch() == Some(epoch) {
                        tokio::time::sleep(ROLE_POLL_INTERVAL).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = deposed => {}
                    Err(error) = self.archive() => self.report_error(&error),
                }
            } else {
                self.status.send_replace(StateArchiveDetails::default());
                self.flush_target.send_replace(Lsn(0));
                progress::record_success();
            }
            tokio::time::sleep(ROLE_POLL_INTERVAL).await;
        }
    }

    fn report_error(&self, error: &BackupError) {
        let text = format!("failed to archive files: {error}");
        if self.status.borrow().error.as_ref() != Some(&text) {
            tracing::warn!(%error, "failed to archive files; retrying");
        }
        self.status.send_modify(|status| status.error = Some(text));
    }

    async fn archive(&self) -> Result<Infallible, BackupError> {
        let database = connect(self.options.database.local()).await?;
        let sql =
            "SELECT system_identifier::text, ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int
            FROM pg_control_system()";
        let row = database
            .query_one(sql, &[])
            .await
            .map_err(BackupError::query("inspect the WAL"))?;
        let (system_id, timeline): (String, i32) = (row.get(0), row.get(1));
        let queue = watch::Sender::default();
        let mut backlog = Backlog {
            queue: queue.clone(),
            seen_backups: (None, None),
        };
        let writing = async {
            let mut backoff = Backoff::new(ROLE_POLL_INTERVAL, RETRY_INTERVAL);
            loop {
                let Err(error) = self
                    .write(&database, &system_id, timeline.unsigned_abs(), &mut backlog)
                    .await;
                self.report_error(&error);
                tokio::time::sleep(backoff.next_delay()).await;
            }
        };
        tokio::select! {
            failed = sampler::run(&database, &self.options.consensus, &queue, self.flush_target.subscribe()) => failed,
            never = writing => never,
        }
    }

    async fn write(
        &self,
        database: &Client,
        system_id: &str,
        timeline: u32,
        backlog: &mut Backlog,
    ) -> Result<Infallible, BackupError> {
        let mut writer = Writer::open(&self.options, system_id, timeline).await?;
        let mut samples = Vec::new();
        let failed = self.write_samples(&mut writer, database, backlog, &mut samples).await;
        // The next writer begins with a full record, for which it needs at least one sample.
        if samples.is_empty() {
            samples.extend(writer.last().cloned());
        }
        backlog
            .queue
            .send_modify(|queue| drop(queue.samples.splice(..0, samples)));
        failed
    }

    /// Archives samples as they arrive. After an error, `samples` holds the samples that were being written.
    async fn write_samples(
        &self,
        writer: &mut Writer<'_>,
        database: &Client,
        backlog: &mut Backlog,
        samples: &mut Vec<Sample>,
    ) -> Result<Infallible, BackupError> {
        let interval = self.options.interval.min(MAX_WRITE_INTERVAL);
        let (mut written_at, mut retried_at) = (None::<Instant>, Instant::now());
        let mut queue = backlog.queue.subscribe();
        loop {
            let (has_samples, sampled) = {
                let queue = queue.borrow_and_update();
                (!queue.samples.is_empty(), queue.complete_until)
            };
            let (flush_target, archived) = (*self.flush_target.borrow(), self.status.borrow().archived_until);
            let is_flush_requested =
                flush_target > archived && sampled.is_some_and(|sampled| sampled.lsn >= flush_target);
            let is_due = has_samples && written_at.is_none_or(|at| at.elapsed() >= interval);
            if let Some(mut complete_until) = sampled.filter(|_| is_flush_requested || is_due) {
                backlog.queue.send_if_modified(|queue| {
                    *samples = std::mem::take(&mut queue.samples);
                    complete_until = queue.complete_until.unwrap_or(complete_until);
                    false
                });
                writer.write(samples, complete_until).await?;
                if !std::mem::take(samples).is_empty() {
                    mark_wal(database).await?;
                }
                written_at = Some(Instant::now());
                self.status.send_modify(|status| {
                    (status.archived_until, status.archived_at) = (complete_until.lsn, Some(clock::now()));
                    (status.error, status.has_keys, status.warning) = (None, writer.has_keys(), warning(writer));
                });
            }
            if retried_at.elapsed() >= RETRY_INTERVAL {
                writer.retry().await?;
                retried_at = Instant::now();
                self.status
                    .send_modify(|status| (status.has_keys, status.warning) = (writer.has_keys(), warning(writer)));
            }
            if writer.last().is_some() {
                self.handle_backup_changes(writer, &mut backlog.seen_backups).await?;
            }
            progress::record_success();
            // The sampler changes the queue at least twice a second, and `backlog` holds a sender.
            let _open = queue.changed().await;
        }
    }

    /// Writes a full record after each new base backup, and prunes after the oldest one has been removed.
    async fn handle_backup_changes(
        &self,
        writer: &mut Writer<'_>,
        seen: &mut (Option<String>, Option<String>),
    ) -> Result<(), BackupError> {
        let BackupStatus { details, oldest } = self.backups.borrow().clone();
        let newest = details.id;
        if newest.is_some() && newest != seen.0 {
            writer.write_full().await?;
            seen.0 = newest;
        }
        if let Some(oldest) = oldest.filter(|oldest| seen.1.as_ref() != Some(&oldest.id)) {
            // A repository that forbids deletion must not block archiving, so pruning is attempted only once per
            // backup.
            seen.1 = Some(oldest.id.clone());
            writer.prune(&oldest).await?;
        }
        Ok(())
    }
}

fn warning(writer: &Writer<'_>) -> Option<String> {
    writer.keys_error.clone().or_else(|| {
        let (first, count) = (writer.missing.first()?, writer.missing.len());
        Some(format!(
            "failed to archive {count} files, such as {first}, because no reachable node has their contents"
        ))
    })
}

/// Commits an empty transaction. The WAL archive then advances past a change of files even if the database is idle.
async fn mark_wal(database: &Client) -> Result<(), BackupError> {
    let sql = "BEGIN; SET LOCAL synchronous_commit = local; SELECT txid_current(); COMMIT";
    database
        .batch_execute(sql)
        .await
        .map_err(BackupError::query("mark the WAL"))
}
