//! Decides when the queued samples of the state are written, and keeps them across errors of the repository.

mod cleanup;

use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_runtime::clock;
use conclave_runtime::job::{self, Round};
use conclave_status::details::WalArchiveDetails;
use tokio::sync::watch;
use tokio::time::Instant;

use super::external::reserve_timeline;
use super::position_source::PositionSource;
use super::record::Position;
use super::sampler::{Queue, Sample};
use super::writer::Writer;
use super::{KeptBackups, StateStatus};
use crate::monitor::BackupStatus;
use crate::target_check::CheckedTarget;
use crate::{ArchiveOptions, BackupError, revert};

/// Maximum delay before changes are written to the archive. If the primary's node crashes, unwritten changes lose their
/// exact WAL position.
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// An external database outlives the nodes, and then lacks the files of this interval.
const EXTERNAL_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the attempts to archive contents that no reachable node had.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The settings of the state archiver, and its channels to the other jobs of the archive.
#[derive(Clone)]
pub(super) struct ArchiverContext {
    pub(super) options: ArchiveOptions,
    pub(super) target: CheckedTarget,
    pub(super) backups: watch::Receiver<BackupStatus>,
    pub(super) wal: watch::Receiver<WalArchiveDetails>,
    pub(super) flush_target: watch::Sender<Lsn>,
    pub(super) is_stopping: watch::Receiver<bool>,
    pub(super) status: watch::Sender<StateStatus>,
}

/// Pending work, which is preserved when the writer is reopened after an error.
pub(super) struct Backlog {
    context: ArchiverContext,
    database: PositionSource,
    system_id: String,
    timeline: u32,
    queue: watch::Sender<Queue>,
    queue_changes: watch::Receiver<Queue>,
    open_writer: Option<OpenWriter>,
    awaits_archive: bool,
    /// The ID of the newest backup after which a full record was written.
    newest_backup: Option<String>,
    /// The backups at the last successful pruning.
    pruned_for: Option<KeptBackups>,
    prune_failed_at: Option<Instant>,
}

/// A writer with the times of its periodic steps.
struct OpenWriter {
    writer: Writer,
    /// The samples that are being written.
    samples: Vec<Sample>,
    written_at: Option<Instant>,
    retried_at: Instant,
    checked_at: Instant,
}

impl Backlog {
    pub(super) async fn open(
        context: ArchiverContext,
        database: PositionSource,
        queue: watch::Sender<Queue>,
    ) -> Result<Self, BackupError> {
        let (system_id, timeline) = database.system_id_and_timeline().await?;
        Ok(Self {
            context,
            database,
            system_id,
            timeline,
            queue_changes: queue.subscribe(),
            queue,
            open_writer: None,
            awaits_archive: false,
            newest_backup: None,
            pruned_for: None,
            prune_failed_at: None,
        })
    }

    /// Waits for the sampler, which changes the queue at least twice a second. After an error, it waits for a change of
    /// the target instead, so that new samples do not shorten the backoff.
    pub(super) async fn changed(&mut self) {
        if self.open_writer.is_some() {
            job::changed(&mut self.queue_changes).await;
        } else if self.awaits_archive {
            job::changed(&mut self.context.wal).await;
        } else {
            self.context.target.changed().await;
        }
    }

    /// Returns whether the WAL archiver has compared the target with this timeline.
    fn is_archive_open(&mut self) -> bool {
        let wal = self.context.wal.borrow_and_update();
        self.context.options.database.is_external() || wal.active && wal.timeline == self.timeline
    }

    /// Performs the steps that are due. An error, or a change of the target or its passphrase, closes the writer.
    pub(super) async fn archive(&mut self) -> Result<Round, BackupError> {
        self.clean_up_if_requested().await?;
        self.awaits_archive = !self.is_archive_open();
        let mut open = match self.open_writer.take() {
            Some(open) => open,
            // The WAL archiver reports the reason.
            None if self.awaits_archive => return Ok(Round::Done),
            None => self.new_writer().await?,
        };
        let result = self.run_due_steps(&mut open).await;
        match result {
            Err(_) | Ok(Round::More) => self.close_writer(open),
            Ok(_) => self.open_writer = Some(open),
        }
        result
    }

    async fn new_writer(&mut self) -> Result<OpenWriter, BackupError> {
        let repository = self.context.target.repository().await?;
        let options = self.context.options.clone();
        if options.database.is_external() {
            self.timeline = reserve_timeline(&options, &repository, &self.system_id, self.timeline).await?;
        }
        let status = self.context.status.clone();
        // A backlog can take hours to upload, and the error that caused it no longer applies.
        let on_upload = Box::new(move || {
            status.send_if_modified(|status| status.details.error.take().is_some());
        });
        Ok(OpenWriter {
            writer: Writer::open(options, repository, &self.system_id, self.timeline, on_upload).await?,
            samples: Vec::new(),
            written_at: None,
            retried_at: Instant::now(),
            checked_at: Instant::now(),
        })
    }

    /// Returns the writer's unwritten samples to the queue.
    fn close_writer(&self, open: OpenWriter) {
        let mut samples = open.samples;
        // The next writer begins with a full record, for which it needs at least one sample.
        if samples.is_empty() {
            samples.extend(open.writer.last().cloned());
        }
        self.queue.send_modify(|queue| drop(queue.samples.splice(..0, samples)));
    }

    /// Returns [`Round::More`] if the target needs a new writer.
    async fn run_due_steps(&mut self, open: &mut OpenWriter) -> Result<Round, BackupError> {
        if self.context.target.repository().await? != open.writer.repository {
            return Ok(Round::More);
        }
        if let Some(sampled) = self.due_position(open.written_at) {
            self.write_samples(open, sampled).await?;
            revert::end_consent(&self.context.options).await?;
        }
        // A writer that still waits for its first sample has not shown that archiving works.
        if open.writer.last().is_none() {
            return Ok(Round::NotDue);
        }
        if open.retried_at.elapsed() >= RETRY_INTERVAL {
            open.writer.retry().await?;
            open.retried_at = Instant::now();
            self.report_missing(&open.writer);
        }
        if open.checked_at.elapsed() >= self.context.options.retry_delay() {
            open.writer.check_archived().await?;
            open.checked_at = Instant::now();
        }
        self.handle_backup_changes(&mut open.writer).await?;
        Ok(Round::Done)
    }

    /// Returns the position up to which the state has been sampled, if a write is due.
    fn due_position(&mut self, written_at: Option<Instant>) -> Option<Position> {
        let interval = self.context.options.interval.min(MAX_WRITE_INTERVAL);
        let flush_target = *self.context.flush_target.borrow();
        let archived = self.context.status.borrow().details.archived_until;
        let queue = self.queue_changes.borrow_and_update();
        let sampled = queue.complete_until?;
        if self.context.options.database.is_external() {
            // A record without changes advances the recovery point.
            let is_idle = queue.samples.is_empty();
            let interval = if is_idle {
                self.context.options.interval
            } else {
                EXTERNAL_WRITE_INTERVAL
            };
            let is_urgent = sampled.lsn > archived || *self.context.is_stopping.borrow();
            return (is_urgent || written_at.is_none_or(|at| at.elapsed() >= interval)).then_some(sampled);
        }
        let is_flush_requested = flush_target > archived && sampled.lsn >= flush_target;
        let is_due = !queue.samples.is_empty() && written_at.is_none_or(|at| at.elapsed() >= interval);
        (is_flush_requested || is_due).then_some(sampled)
    }

    async fn write_samples(&self, open: &mut OpenWriter, mut complete_until: Position) -> Result<(), BackupError> {
        let mut exact_times = self.queue.borrow().exact_times.clone();
        exact_times.start_at(complete_until.time);
        self.queue.send_if_modified(|queue| {
            open.samples = std::mem::take(&mut queue.samples);
            complete_until = queue.complete_until.unwrap_or(complete_until);
            false
        });
        open.writer.write(&open.samples, complete_until).await?;
        if !std::mem::take(&mut open.samples).is_empty() {
            // The WAL archive then advances past a change of files even if the database is idle.
            self.database.mark().await?;
        }
        open.written_at = Some(Instant::now());
        self.context.status.send_modify(|status| {
            status.exact_times = exact_times;
            status.details.archived_until = complete_until.lsn;
            status.details.archived_at = Some(clock::now());
            status.details.error = None;
            status.details.has_keys = open.writer.has_keys();
        });
        self.report_missing(&open.writer);
        Ok(())
    }

    fn report_missing(&self, writer: &Writer) {
        let count = writer.missing.len();
        // The status is public, so only the log names the file.
        let warning = writer.missing.first().map(|first| {
            if self.context.status.borrow().details.warning.is_none() {
                tracing::warn!(count, %first, "failed to archive files that no reachable node has; retrying");
            }
            format!("failed to archive {count} files, because no reachable node has their contents")
        });
        self.context.status.send_modify(|status| {
            if warning.is_none() {
                status.complete_until = status.details.archived_until;
                status.complete_at = writer.current_until.map(|position| position.time);
            }
            status.details.warning = warning;
        });
    }

    /// Writes a full record after each new base backup, and prunes after old ones have been removed.
    async fn handle_backup_changes(&mut self, writer: &mut Writer) -> Result<(), BackupError> {
        let BackupStatus { details, kept, .. } = self.context.backups.borrow().clone();
        if details.id.is_some() && details.id != self.newest_backup {
            writer.write_full().await?;
            self.newest_backup = details.id;
        }
        // A repository that forbids deletion must not block archiving. The status reports that error separately.
        let may_retry = self
            .prune_failed_at
            .is_none_or(|at| at.elapsed() >= self.context.options.retry_delay());
        let Some(kept) = kept.filter(|kept| may_retry && self.pruned_for.as_ref() != Some(kept)) else {
            return Ok(());
        };
        let error = writer.prune(&kept).await.err().map(|error| error.to_string());
        match &error {
            Some(error) => {
                tracing::warn!(error, "failed to remove archived files that no backup needs; retrying");
                self.prune_failed_at = Some(Instant::now());
            }
            None => self.pruned_for = Some(kept),
        }
        self.context
            .status
            .send_modify(|status| status.details.prune_error = error);
        Ok(())
    }
}
