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
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::database::Lsn;
use conclave_postgres::{Database, LocalServer};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, run_blocking};
use conclave_status::details::WalArchiveDetails;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::watch;
use tokio_postgres::Client;

use crate::archive_slot::ArchiveSlot;
use crate::opening::{self, LocalWal, OpenArchive};
use crate::plan::{NextSegment, next_segment};
use crate::repository::{BackupRepository, PackedSegment};
use crate::session::{connect, flush_position};
use crate::state::StateArchiver;
use crate::target_check::CheckedTarget;
use crate::wal::{Segment, SegmentSize};
use crate::{ArchiveOptions, BackupError};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a cluster that does not own the repository checks whether it has become the owner.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The segments in this much WAL share one listing, one check of the claim, one flush of the files and one slot update.
const BATCH_BYTES: u64 = 16 << 20;
/// The number of segments that are compressed and encrypted at a time.
const CONCURRENT_SEGMENTS: usize = 4;

/// Starts the task. `files` archives the cluster state before each segment.
pub(crate) fn start(
    options: &ArchiveOptions,
    target: CheckedTarget,
    files: StateArchiver,
    status: watch::Sender<WalArchiveDetails>,
    abandoned_timeline: watch::Sender<Option<u32>>,
    tasks: &Tasks,
) {
    let Some(database) = options.database.managed().cloned() else {
        return;
    };
    let job = Job::new(options.role.pick("WAL archiver", "second WAL archiver"))
        .max_age(crate::MAX_UPLOAD_AGE)
        .only_while(database.primary_condition());
    let task = WalArchiver {
        target,
        options: options.clone(),
        abandoned_timeline,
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
    options: ArchiveOptions,
    abandoned_timeline: watch::Sender<Option<u32>>,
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
    archive: OpenArchive,
}

impl TimelineProgress {
    fn next_batch(&self, dir: &Path, discarded_until: Lsn, flushed: Lsn) -> Result<Vec<NextSegment>, BackupError> {
        let size = self.archive.segment_size;
        let last_discarded = size.number_at(discarded_until).checked_sub(1);
        let last_discarded = last_discarded.map(|number| self.archive.history.segment(number, size));
        let last_handled = self.archive.archived.max(last_discarded);
        if last_handled.is_some_and(|last| size.number_at(flushed) <= last.number + 1) {
            return Ok(Vec::new());
        }
        let present = list_segments(dir, size)?;
        let after = |last| next_segment(&self.archive.history, last, &present, flushed);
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
                self.update_status(|status| {
                    status.active &= !error.awaits_claim();
                    status.trouble = Some(error.to_string());
                });
            }
        }
        match result {
            // A restored copy waits for its claim, which has its own cause in the status.
            Err(error) if error.awaits_claim() => Ok(Round::Done),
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
            role: self.options.role,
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
        if self.target.repository().await? != progress.archive.repository {
            self.progress = None;
            return Ok(Round::NotDue);
        }
        let flushed = flush_position(client).await?;
        let dir = self.server.data.join("pg_wal");
        let discarded_until = self.files.status().borrow().discarded_until;
        let batch = progress.next_batch(&dir, discarded_until, flushed)?;
        let Some(batch_end) = batch.last().map(|last| last.segment.end()) else {
            self.advance_slot().await?;
            return Ok(Round::Done);
        };
        let repository = progress.archive.repository.clone();
        let system_id = progress.archive.system_id.clone();
        repository.claim(&system_id, &(self.options.owner)()).await?;
        self.files.flush(batch_end).await;
        let pack = |next: NextSegment| {
            let packed = read_and_pack(repository.clone(), system_id.clone(), dir.clone(), next.segment);
            packed.map(move |packed| (next, packed))
        };
        let mut segments = pin!(stream::iter(batch).map(pack).buffered(CONCURRENT_SEGMENTS));
        // Concurrent uploads could leave a gap in the archive after a crash, so only the packing is concurrent.
        while let Some((next, packed)) = segments.next().await {
            if self.database.serving_epoch() != Some(epoch) {
                return Ok(Round::NotDue);
            }
            let Some(packed) = packed? else {
                self.delay = Duration::ZERO;
                return Ok(Round::More);
            };
            repository.put_packed_segment(&system_id, packed).await?;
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
        progress.archive.archived = Some(segment);
        let lost = lost.map(|(first, last)| {
            let name = |number| progress.archive.history.segment(number, segment.size).name();
            format!("{} to {}", name(first), name(last))
        });
        if let Some(lost) = &lost {
            tracing::warn!(
                lost,
                "WAL was removed before it was archived; only a new backup can be restored to a later point"
            );
        }
        let timeline = progress.archive.history.timeline;
        self.update_status(|status| {
            status.active = true;
            status.timeline = timeline;
            status.archived_until = segment.end();
            // Each segment clears an earlier failure, because the recovery point must advance during a long backlog.
            status.trouble = None;
            status.archived_at = Some(clock::now());
        });
    }

    /// Prepares the slot, and opens the archive.
    async fn init_epoch(&self, epoch: u64) -> Result<TimelineProgress, BackupError> {
        let client = self
            .client
            .as_ref()
            .ok_or(BackupError::Timeout("connecting to the server"))?;
        // The slot comes first, so that it retains the WAL while the target is unreachable.
        self.slot(client).ensure().await?;
        let wal = LocalWal::of(&self.server);
        let opened = async { opening::open(&self.options, self.target.repository().await?, client, &wal).await };
        let archive = match opened.await {
            Err(rejected @ BackupError::Claimed { .. }) => {
                // The slot would retain WAL that is never archived.
                self.slot(client).remove().await?;
                return Err(rejected);
            }
            opened => opened?,
        };
        self.abandoned_timeline.send_replace(archive.abandoned_timeline);
        self.update_status(|status| {
            status.active = true;
            status.timeline = archive.history.timeline;
            status.archived_until = archive.archived.map_or(Lsn(0), Segment::end);
            status.archived_at = archive.archived_at;
        });
        Ok(TimelineProgress { epoch, archive })
    }
}

fn list_segments(dir: &Path, size: SegmentSize) -> Result<BTreeSet<Segment>, BackupError> {
    let mut segments = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(BackupError::file("list", dir))? {
        let name = entry.map_err(BackupError::file("list", dir))?.file_name();
        segments.extend(Segment::parse(&name.to_string_lossy(), size));
    }
    Ok(segments)
}

/// Returns `None` if the server has recycled the segment's file.
async fn read_and_pack(
    repository: BackupRepository,
    system_id: String,
    dir: PathBuf,
    segment: Segment,
) -> Result<Option<PackedSegment>, BackupError> {
    match read_segment(&dir, segment).await? {
        Some(content) => repository.pack_segment(&system_id, segment, content).await.map(Some),
        None => Ok(None),
    }
}

/// Reads a complete segment. Returns `None` if the server has recycled the file in the meantime and may be writing to
/// it.
pub(crate) async fn read_segment(dir: &Path, segment: Segment) -> Result<Option<Bytes>, BackupError> {
    let path: PathBuf = dir.join(segment.name());
    let from = path.clone();
    let read = run_blocking(move || -> std::io::Result<_> {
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
