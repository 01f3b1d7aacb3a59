//! Archives the WAL segment by segment while the local PostgreSQL server is the primary.
//!
//! Segments are read from the server's `pg_wal` directory. A dedicated replication slot retains them until they are
//! archived, up to `max_slot_wal_keep_size`. An unreachable repository therefore causes a gap in the archive but never
//! takes down the primary. A node only archives while its server is the active primary in the current replication
//! epoch, and it checks this again before each segment. A deposed primary that has not noticed yet can only add
//! complete segments of its own timeline, whose ID is unique, and existing objects are never overwritten.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::database::Lsn;
use conclave_postgres::{Database, LocalServer};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock};
use conclave_status::details::WalArchiveDetails;
use tokio::sync::watch;
use tokio_postgres::Client;

use crate::archive_slot::ArchiveSlot;
use crate::plan::{NextSegment, next_segment};
use crate::repository::run_blocking;
use crate::session::{connect, parse_lsn, query, segment_size};
use crate::state::StateArchiver;
use crate::target_check::CheckedTarget;
use crate::wal::{History, Segment, SegmentSize, history_name};
use crate::{ArchiveOptions, BackupError, BackupRepository, OwnerNameFn};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a cluster that does not own the repository checks whether it has become the owner.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The segments in this much WAL share one listing, one check of the claim, one flush of the files and one slot update.
const BATCH_BYTES: u64 = 16 << 20;

/// Starts the task. `files` archives the cluster state before each segment.
pub(crate) fn start(
    options: &ArchiveOptions,
    target: CheckedTarget,
    files: StateArchiver,
    status: watch::Sender<WalArchiveDetails>,
    tasks: &Tasks,
) {
    let Some(database) = options.database.managed().cloned() else {
        return;
    };
    let job = Job::new("WAL archiver")
        .max_age(crate::MAX_UPLOAD_AGE)
        .only_while(database.primary_condition());
    let task = WalArchiver {
        target,
        owner: Arc::clone(&options.owner),
        server: database.local().clone(),
        database,
        status,
        files,
        client: None,
        progress: None,
        pending_slot_position: None,
        delay: POLL_INTERVAL,
    };
    tasks.spawn_job(job, task);
}

struct WalArchiver {
    target: CheckedTarget,
    owner: OwnerNameFn,
    database: Database,
    server: LocalServer,
    status: watch::Sender<WalArchiveDetails>,
    files: StateArchiver,
    client: Option<Client>,
    /// State of the archive for the current epoch's timeline.
    progress: Option<TimelineProgress>,
    /// The end of an archived segment to which the slot has not advanced yet.
    pending_slot_position: Option<Lsn>,
    delay: Duration,
}

struct TimelineProgress {
    epoch: u64,
    repository: BackupRepository,
    system_id: String,
    history: History,
    segment_size: SegmentSize,
    archived: Option<Segment>,
}

impl TimelineProgress {
    fn next_batch(&self, dir: &Path, discarded_until: Lsn, flushed: Lsn) -> Result<Vec<NextSegment>, BackupError> {
        let size = self.segment_size;
        let last_discarded = size.number_at(discarded_until).checked_sub(1);
        let last_discarded = last_discarded.map(|number| self.history.segment(number, size));
        let last_handled = self.archived.max(last_discarded);
        if last_handled.is_some_and(|last| size.number_at(flushed) <= last.number + 1) {
            return Ok(Vec::new());
        }
        let present = list_segments(dir, size)?;
        let after = |last| next_segment(&self.history, last, &present, flushed);
        let segments = std::iter::successors(after(last_handled), |next| after(Some(next.segment)));
        Ok(segments.take(BATCH_BYTES.div_ceil(size.bytes()) as usize).collect())
    }
}

impl Work for WalArchiver {
    async fn round(&mut self) -> RoundResult {
        self.delay = POLL_INTERVAL;
        let Some(epoch) = self.database.serving_epoch() else {
            return Ok(Round::NotDue);
        };
        let result = self.archive_next(epoch).await;
        match &result {
            Ok(Round::Done) => self.update_status(|status| status.trouble = None),
            Ok(_) => {}
            Err(error) => {
                if matches!(error, BackupError::Claimed { .. }) {
                    self.delay = CLAIM_RETRY_INTERVAL;
                }
                self.client = None;
                self.progress = None;
                self.update_status(|status| status.trouble = Some(error.to_string()));
            }
        }
        match result {
            // A restored copy waits for its claim, which has its own cause in the status.
            Err(BackupError::Claimed { .. }) => Ok(Round::Done),
            other => Ok(other?),
        }
    }

    async fn wake(&mut self) {
        self.target.changed().await;
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }

    fn suspend(&mut self) {
        self.client = None;
        self.progress = None;
        self.pending_slot_position = None;
        self.update_status(|status| {
            status.active = false;
            status.trouble = None;
        });
    }
}

impl WalArchiver {
    fn update_status(&self, change: impl FnOnce(&mut WalArchiveDetails)) {
        let mut next = self.status.borrow().clone();
        change(&mut next);
        self.status.send_if_modified(|old| {
            let changed = *old != next;
            *old = next;
            changed
        });
    }

    fn slot<'a>(&'a self, client: &'a Client) -> ArchiveSlot<'a> {
        ArchiveSlot {
            client,
            server: &self.server,
        }
    }

    async fn connect(&mut self) -> Result<&Client, BackupError> {
        if self.client.as_ref().is_none_or(Client::is_closed) {
            self.client = Some(connect(&self.server).await?);
        }
        self.client
            .as_ref()
            .ok_or(BackupError::Timeout("connecting to the server"))
    }

    /// Archives the next complete segments, if there are any.
    #[tracing::instrument(name = "archive_wal", skip_all, fields(epoch = epoch))]
    async fn archive_next(&mut self, epoch: u64) -> Result<Round, BackupError> {
        self.connect().await?;
        if self.progress.as_ref().is_none_or(|progress| progress.epoch != epoch) {
            self.progress = Some(self.init_epoch(epoch).await?);
        }
        let (Some(client), Some(progress)) = (&self.client, &self.progress) else {
            return Ok(Round::NotDue);
        };
        if self.target.repository().await? != progress.repository {
            self.progress = None;
            return Ok(Round::NotDue);
        }
        let sql = "SELECT pg_current_wal_flush_lsn()::text";
        let row = query("read the current WAL position", client.query_one(sql, &[])).await?;
        let flushed = parse_lsn(row.get(0))?;
        let dir = self.server.data.join("pg_wal");
        let discarded_until = self.files.status().borrow().discarded_until;
        let batch = progress.next_batch(&dir, discarded_until, flushed)?;
        let Some(batch_end) = batch.last().map(|last| last.segment.end()) else {
            self.advance_slot().await?;
            return Ok(Round::Done);
        };
        let repository = progress.repository.clone();
        let system_id = progress.system_id.clone();
        repository.claim(&system_id, &(self.owner)()).await?;
        self.files.flush(batch_end).await;
        // Concurrent uploads could leave a gap in the archive after a crash.
        for next in batch {
            if self.database.serving_epoch() != Some(epoch) {
                return Ok(Round::NotDue);
            }
            let Some(content) = read_segment(&dir, next.segment).await? else {
                self.delay = Duration::ZERO;
                return Ok(Round::More);
            };
            repository.put_segment(&system_id, next.segment, content).await?;
            self.pending_slot_position = Some(next.segment.end());
            self.archived(next.segment, next.lost);
        }
        self.advance_slot().await?;
        self.delay = Duration::ZERO;
        Ok(Round::Done)
    }

    async fn advance_slot(&mut self) -> Result<(), BackupError> {
        if let (Some(client), Some(position)) = (&self.client, self.pending_slot_position) {
            self.slot(client).retain_from(position).await?;
            self.pending_slot_position = None;
        }
        Ok(())
    }

    fn archived(&mut self, segment: Segment, lost: Option<(u64, u64)>) {
        let Some(progress) = &mut self.progress else { return };
        progress.archived = Some(segment);
        let lost = lost.map(|(first, last)| {
            let name = |number| progress.history.segment(number, segment.size).name();
            format!("{} to {}", name(first), name(last))
        });
        if let Some(lost) = &lost {
            tracing::warn!(
                lost,
                "WAL was removed before it was archived; only a new backup can be restored to a later point"
            );
        }
        let timeline = progress.history.timeline;
        self.update_status(|status| {
            status.active = true;
            status.timeline = timeline;
            status.archived_until = segment.end();
            // Each segment clears an earlier failure, because the recovery point must advance during a long backlog.
            status.trouble = None;
            status.archived_at = Some(clock::now());
        });
    }

    /// Claims the repository, prepares the slot, archives the timeline history files and finds the last archived
    /// segment.
    async fn init_epoch(&self, epoch: u64) -> Result<TimelineProgress, BackupError> {
        let client = self
            .client
            .as_ref()
            .ok_or(BackupError::Timeout("connecting to the server"))?;
        let sql = "SELECT (SELECT system_identifier::text FROM pg_control_system()),
            ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int";
        let row = query("inspect the WAL", client.query_one(sql, &[])).await?;
        let system_id: String = row.get(0);
        let timeline: i32 = row.get(1);
        // The slot comes first, so that it retains the WAL while the target is unreachable.
        self.slot(client).ensure().await?;
        let repository = match self.claim(&system_id).await {
            Err(rejected @ BackupError::Claimed { .. }) => {
                // The slot would retain WAL that is never archived.
                self.slot(client).remove().await?;
                return Err(rejected);
            }
            claimed => claimed?,
        };
        let timeline = u32::try_from(timeline).unwrap_or(0);
        let dir = self.server.data.join("pg_wal");
        let history = archive_histories(&repository, &system_id, timeline, &dir).await?;
        let contents = repository.contents(&system_id).await?;
        let archived = history.last_of(&contents.inventory.segments);
        self.update_status(|status| {
            status.active = true;
            status.timeline = timeline;
            status.archived_until = archived.map_or(Lsn(0), Segment::end);
            status.archived_at = contents.archived_at;
        });
        Ok(TimelineProgress {
            epoch,
            repository,
            system_id,
            history,
            segment_size: segment_size(client).await?,
            archived,
        })
    }

    async fn claim(&self, system_id: &str) -> Result<BackupRepository, BackupError> {
        let repository = self.target.repository().await?;
        repository.claim(system_id, &(self.owner)()).await?;
        Ok(repository)
    }
}

/// Archives the history files of a timeline and its ancestors, skipping files that do not exist.
async fn archive_histories(
    repository: &BackupRepository,
    system_id: &str,
    timeline: u32,
    dir: &Path,
) -> Result<History, BackupError> {
    let read_history = |timeline: u32| std::fs::read_to_string(dir.join(history_name(timeline))).unwrap_or_default();
    let detached = repository.detached_timelines(system_id).await?;
    let history = History::parse(timeline, &read_history(timeline)).without_ancestors_of(&detached);
    let ancestors = history.ancestors.iter().map(|(ancestor, _)| *ancestor);
    for timeline_id in ancestors.chain([timeline]) {
        let text = read_history(timeline_id);
        if !text.is_empty() {
            repository
                .put_history(system_id, timeline_id, Bytes::from(text))
                .await?;
        }
    }
    Ok(history)
}

fn list_segments(dir: &Path, size: SegmentSize) -> Result<BTreeSet<Segment>, BackupError> {
    let mut segments = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(BackupError::file("list", dir))? {
        let name = entry.map_err(BackupError::file("list", dir))?.file_name();
        segments.extend(Segment::parse(&name.to_string_lossy(), size));
    }
    Ok(segments)
}

/// Reads a complete segment. Returns `None` if the server has recycled the file in the meantime and may be writing to
/// it.
async fn read_segment(dir: &Path, segment: Segment) -> Result<Option<Bytes>, BackupError> {
    let path: PathBuf = dir.join(segment.name());
    let from = path.clone();
    let read = run_blocking(move || {
        let mut file = std::fs::File::open(&from)?;
        let mut content = Vec::new();
        std::io::Read::read_to_end(&mut file, &mut content)?;
        let opened = file.metadata()?;
        let current = std::fs::metadata(&from)?;
        let same = (opened.dev(), opened.ino()) == (current.dev(), current.ino());
        Ok(same.then(|| Bytes::from(content)))
    });
    match read.await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map_err(BackupError::file("read", path)),
    }
}
