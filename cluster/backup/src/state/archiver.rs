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
use crate::monitor::BackupStatus;
use crate::session::{commit_marker, connect};
use crate::target_check::CheckedTarget;
use crate::{ArchiveOptions, BackupError};

const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum delay before changes are written to the archive. If the primary's node crashes, unwritten changes lose their
/// exact WAL position.
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for which the WAL archiver waits for a large upload.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// The progress of the task.
#[derive(Debug, Clone, Default)]
pub(crate) struct StateStatus {
    pub(crate) details: StateArchiveDetails,
    /// Every change before this position is archived, with the contents of its files.
    pub(crate) complete_until: Lsn,
}

/// Handle to the state archiver task.
pub(crate) struct StateArchiver {
    /// The position up to which the WAL archiver needs the state.
    flush_target: watch::Sender<Lsn>,
    status: watch::Receiver<StateStatus>,
    /// The task's archived position when a flush last timed out.
    stalled_at: parking_lot::Mutex<Option<Lsn>>,
}

impl StateArchiver {
    pub(crate) fn start(
        options: &ArchiveOptions,
        target: CheckedTarget,
        backups: watch::Receiver<BackupStatus>,
        tasks: &Tasks,
    ) -> Self {
        let flush_target = watch::Sender::new(Lsn(0));
        let status = watch::Sender::default();
        let archiver = Self {
            flush_target: flush_target.clone(),
            status: status.subscribe(),
            stalled_at: parking_lot::Mutex::default(),
        };
        let task = StateArchiverTask {
            options: options.clone(),
            target,
            backups,
            flush_target,
            status,
        };
        let archiving = tasks.until_shutdown(async move { task.run().await });
        // The first round uploads all files.
        tasks.spawn_periodic("state archiver", progress::LONG_ROUND, archiving);
        archiver
    }

    pub(crate) fn status(&self) -> watch::Receiver<StateStatus> {
        self.status.clone()
    }

    /// Waits until the state is archived up to a position. Returns early on an error or a timeout, because WAL must not
    /// accumulate in the meantime.
    pub(crate) async fn flush(&self, position: Lsn) {
        self.flush_target.send_replace(position);
        let stalled_at = || self.stalled_at.lock();
        let mut status = self.status.clone();
        let before = status.borrow().details.archived_until;
        if *stalled_at() == Some(before) {
            return;
        }
        let is_done =
            |StateStatus { details, .. }: &StateStatus| details.archived_until >= position || details.error.is_some();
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
    target: CheckedTarget,
    backups: watch::Receiver<BackupStatus>,
    flush_target: watch::Sender<Lsn>,
    status: watch::Sender<StateStatus>,
}

/// Pending work, which is preserved when the writer is reopened after an error.
struct Backlog {
    queue: watch::Sender<Queue>,
    /// The ID of the newest backup after which a full record was written.
    newest_backup: Option<String>,
    /// The ID of the oldest backup at the last successful pruning.
    pruned_for: Option<String>,
    prune_failed_at: Option<Instant>,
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
                self.status.send_replace(StateStatus::default());
                self.flush_target.send_replace(Lsn(0));
                progress::record_success();
            }
            tokio::time::sleep(ROLE_POLL_INTERVAL).await;
        }
    }

    fn report_error(&self, error: &BackupError) {
        let text = format!("failed to archive files: {error}");
        if self.status.borrow().details.error.as_ref() != Some(&text) {
            tracing::warn!(%error, "failed to archive files; retrying");
        }
        self.status.send_modify(|status| status.details.error = Some(text));
    }

    fn clear_error(&self) {
        self.status
            .send_if_modified(|status| status.details.error.take().is_some());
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
        let system_id: String = row.get(0);
        let timeline: i32 = row.get(1);
        let queue = watch::Sender::default();
        let mut backlog = Backlog {
            queue: queue.clone(),
            newest_backup: None,
            pruned_for: None,
            prune_failed_at: None,
        };
        let writing = async {
            let mut backoff = Backoff::new(ROLE_POLL_INTERVAL, RETRY_INTERVAL);
            loop {
                let written = self.write(&database, &system_id, timeline.unsigned_abs(), &mut backlog);
                if let Err(error) = written.await {
                    self.report_error(&error);
                    self.target.changed_or(backoff.next_delay()).await;
                }
            }
        };
        tokio::select! {
            failed = sampler::run(&database, &self.options.consensus, &queue, self.flush_target.subscribe()) => failed,
            never = writing => never,
        }
    }

    /// Writes until an error occurs, or the target or its passphrase changes.
    async fn write(
        &self,
        database: &Client,
        system_id: &str,
        timeline: u32,
        backlog: &mut Backlog,
    ) -> Result<(), BackupError> {
        let repository = self.target.repository().await?;
        // A backlog can take hours to upload, and the error that caused it no longer applies.
        let on_upload = || self.clear_error();
        let mut writer = Writer::open(&self.options, repository, system_id, timeline, &on_upload).await?;
        let mut samples = Vec::new();
        let result = self.write_samples(&mut writer, database, backlog, &mut samples).await;
        // The next writer begins with a full record, for which it needs at least one sample.
        if samples.is_empty() {
            samples.extend(writer.last().cloned());
        }
        backlog
            .queue
            .send_modify(|queue| drop(queue.samples.splice(..0, samples)));
        result
    }

    /// Archives samples as they arrive. After an error, `samples` holds the samples that were being written.
    async fn write_samples(
        &self,
        writer: &mut Writer<'_>,
        database: &Client,
        backlog: &mut Backlog,
        samples: &mut Vec<Sample>,
    ) -> Result<(), BackupError> {
        let interval = self.options.interval.min(MAX_WRITE_INTERVAL);
        let mut written_at = None::<Instant>;
        let mut retried_at = Instant::now();
        let mut checked_at = Instant::now();
        let mut queue = backlog.queue.subscribe();
        while self.target.repository().await? == writer.repository {
            let (has_samples, sampled) = {
                let queue = queue.borrow_and_update();
                (!queue.samples.is_empty(), queue.complete_until)
            };
            let flush_target = *self.flush_target.borrow();
            let archived = self.status.borrow().details.archived_until;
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
                    // The WAL archive then advances past a change of files even if the database is idle.
                    commit_marker(database).await?;
                }
                written_at = Some(Instant::now());
                self.status.send_modify(|status| {
                    status.details.archived_until = complete_until.lsn;
                    status.details.archived_at = Some(clock::now());
                    status.details.error = None;
                    status.details.has_keys = writer.has_keys();
                });
                self.report_missing(writer);
            }
            if retried_at.elapsed() >= RETRY_INTERVAL && written_at.is_some() {
                writer.retry().await?;
                retried_at = Instant::now();
                self.report_missing(writer);
            }
            if writer.last().is_some() && checked_at.elapsed() >= self.options.retry_delay() {
                writer.check_archived().await?;
                checked_at = Instant::now();
            }
            if writer.last().is_some() {
                self.handle_backup_changes(writer, backlog).await?;
            }
            progress::record_success();
            // The sampler changes the queue at least twice a second, and `backlog` holds a sender.
            let _open = queue.changed().await;
        }
        Ok(())
    }

    fn report_missing(&self, writer: &Writer<'_>) {
        let count = writer.missing.len();
        // The status is public, so only the log names the file.
        let warning = writer.missing.first().map(|first| {
            if self.status.borrow().details.warning.is_none() {
                tracing::warn!(count, %first, "failed to archive files that no reachable node has; retrying");
            }
            format!("failed to archive {count} files, because no reachable node has their contents")
        });
        self.status.send_modify(|status| {
            if warning.is_none() {
                status.complete_until = status.details.archived_until;
            }
            status.details.warning = warning;
        });
    }

    /// Writes a full record after each new base backup, and prunes after the oldest one has been removed.
    async fn handle_backup_changes(&self, writer: &mut Writer<'_>, backlog: &mut Backlog) -> Result<(), BackupError> {
        let BackupStatus { details, oldest, .. } = self.backups.borrow().clone();
        if details.id.is_some() && details.id != backlog.newest_backup {
            writer.write_full().await?;
            backlog.newest_backup = details.id;
        }
        // A repository that forbids deletion must not block archiving.
        let may_retry = backlog
            .prune_failed_at
            .is_none_or(|at| at.elapsed() >= self.options.retry_delay());
        let Some(oldest) = oldest.filter(|oldest| may_retry && backlog.pruned_for.as_ref() != Some(&oldest.id)) else {
            return Ok(());
        };
        let error = writer.prune(&oldest).await.err().map(|error| error.to_string());
        match &error {
            Some(error) => {
                tracing::warn!(error, "failed to remove archived files that no backup needs; retrying");
                backlog.prune_failed_at = Some(Instant::now());
            }
            None => backlog.pruned_for = Some(oldest.id),
        }
        self.status.send_modify(|status| status.details.prune_error = error);
        Ok(())
    }
}
