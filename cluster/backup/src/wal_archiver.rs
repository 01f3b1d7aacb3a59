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
use conclave_postgres::coordinator::Role;
use conclave_postgres::{Database, LocalServer};
use conclave_runtime::{Shutdown, Tasks, clock, progress};
use conclave_status::details::WalArchiveDetails;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::{Client, NoTls};

use crate::plan::next_segment;
use crate::repository::run_blocking;
use crate::state::StateArchiver;
use crate::wal::{History, Segment, history_name};
use crate::{ArchiveOptions, BackupError, BackupRepository, OwnerNameFn};

/// Replication slot that retains WAL until it is archived.
const SLOT: &str = "conclave_archive";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a cluster that does not own the repository checks whether it has become the owner.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of gaps listed in the status.
const MAX_REPORTED_GAPS: usize = 10;

/// Starts the task. `files` archives the cluster state before each segment.
pub(crate) fn start(
    options: &ArchiveOptions,
    files: StateArchiver,
    tasks: &Tasks,
) -> watch::Receiver<WalArchiveDetails> {
    let (repository, owner, database) = (
        options.repository.clone(),
        Arc::clone(&options.owner),
        options.database.clone(),
    );
    let (status, receiver) = watch::channel(WalArchiveDetails::default());
    let task = WalArchiver {
        repository,
        owner,
        server: database.local().clone(),
        database,
        status,
        files,
        client: None,
        progress: None,
        slot_dropped: false,
        gap: None,
    };
    tasks.spawn_periodic("WAL archiver", crate::MAX_UPLOAD_AGE, task.run(tasks.shutdown()));
    receiver
}

struct WalArchiver {
    repository: BackupRepository,
    owner: OwnerNameFn,
    database: Database,
    server: LocalServer,
    status: watch::Sender<WalArchiveDetails>,
    files: StateArchiver,
    client: Option<Client>,
    /// State of the archive for the current epoch's timeline.
    progress: Option<TimelineProgress>,
    /// Whether the slot has been dropped since this server became a standby.
    slot_dropped: bool,
    /// End of the last gap, and the time of the last check for a backup from after it.
    gap: Option<(Lsn, Instant)>,
}

struct TimelineProgress {
    epoch: u64,
    system_id: String,
    history: History,
    archived: Option<Segment>,
}

impl WalArchiver {
    async fn run(mut self, shutdown: Shutdown) {
        loop {
            let outcome = match self.database.serving_epoch() {
                Some(epoch) => {
                    self.slot_dropped = false;
                    shutdown.run_until(self.archive(epoch)).await
                }
                None => shutdown.run_until(self.idle()).await,
            };
            let mut pause = POLL_INTERVAL;
            match outcome.map(progress::record) {
                None => return,
                Some(Ok(())) => self.update_status(|status| status.trouble = None),
                Some(Err(error)) => {
                    if matches!(error, BackupError::Claimed { .. }) {
                        pause = CLAIM_RETRY_INTERVAL;
                    }
                    (self.client, self.progress) = (None, None);
                    let text = error.to_string();
                    if self.status.borrow().trouble.as_ref() != Some(&text) {
                        tracing::warn!(error = text, "failed to archive WAL; retrying");
                    }
                    self.update_status(|status| status.trouble = Some(text));
                }
            }
            if !shutdown.sleep(pause).await {
                return;
            }
        }
    }

    fn update_status(&self, change: impl FnOnce(&mut WalArchiveDetails)) {
        let mut next = self.status.borrow().clone();
        change(&mut next);
        self.status.send_if_modified(|old| {
            let changed = *old != next;
            *old = next;
            changed
        });
    }

    async fn query<T>(
        &self,
        action: &'static str,
        query_future: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, BackupError> {
        tokio::time::timeout(QUERY_TIMEOUT, query_future)
            .await
            .map_err(|_| BackupError::Timeout(action))?
            .map_err(BackupError::query(action))
    }

    async fn connect(&mut self) -> Result<&Client, BackupError> {
        if self.client.as_ref().is_none_or(Client::is_closed) {
            self.client = Some(connect(&self.server).await?);
        }
        self.client
            .as_ref()
            .ok_or(BackupError::Timeout("connecting to the server"))
    }

    /// Runs while this server is not the primary. Drops the slot on a standby, where it would retain WAL that the
    /// primary archives.
    async fn idle(&mut self) -> Result<(), BackupError> {
        self.progress = None;
        self.update_status(|status| status.active = false);
        if self.slot_dropped || self.database.status().observation.role != Role::Standby {
            self.client = None;
            return Ok(());
        }
        self.connect().await?;
        self.drop_slot().await?;
        (self.client, self.slot_dropped) = (None, true);
        Ok(())
    }

    async fn archive(&mut self, epoch: u64) -> Result<(), BackupError> {
        self.connect().await?;
        if self.progress.as_ref().is_none_or(|progress| progress.epoch != epoch) {
            self.progress = Some(self.init_epoch(epoch).await?);
        }
        loop {
            let (Some(client), Some(progress)) = (&self.client, &self.progress) else {
                return Ok(());
            };
            let sql = "SELECT pg_current_wal_flush_lsn()::text";
            let row = self
                .query("read the current WAL position", client.query_one(sql, &[]))
                .await?;
            let flushed = parse_lsn(row.get(0))?;
            let dir = self.server.data.join("pg_wal");
            let present = list_segments(&dir)?;
            let Some(next) = next_segment(&progress.history, progress.archived, &present, flushed) else {
                return self.clear_covered_gaps().await;
            };
            if self.database.serving_epoch() != Some(epoch) {
                return Ok(());
            }
            let Some(content) = read_segment(&dir, next.segment).await? else {
                continue;
            };
            self.repository.claim(&progress.system_id, &(self.owner)()).await?;
            self.files.flush(next.segment.end()).await;
            self.repository
                .put_segment(&progress.system_id, next.segment, content)
                .await?;
            let sql = "SELECT pg_replication_slot_advance($1, $2::text::pg_lsn)";
            let end = next.segment.end().to_string();
            let advanced = self
                .query("advance the archive's slot", client.execute(sql, &[&SLOT, &end]))
                .await;
            if let Err(error) = advanced {
                // The slot was invalidated while the repository was unreachable.
                tracing::info!(%error, "recreating the archiver's replication slot");
                self.recreate_slot().await?;
            }
            self.archived(next.segment, next.lost);
            progress::record_success();
        }
    }

    fn archived(&mut self, segment: Segment, lost: Option<(u64, u64)>) {
        let Some(progress) = &mut self.progress else { return };
        progress.archived = Some(segment);
        if lost.is_some() {
            self.gap = Some((segment.start(), Instant::now()));
        }
        let lost = lost.map(|(first, last)| {
            let name = |number| progress.history.segment(number).name();
            format!("{} to {}", name(first), name(last))
        });
        if let Some(lost) = &lost {
            tracing::warn!(
                lost,
                "WAL was removed before it was archived; create a new backup to be able to restore to a later point"
            );
        }
        let timeline = progress.history.timeline;
        self.update_status(|status| {
            status.active = true;
            status.timeline = timeline;
            status.archived_until = segment.end();
            status.archived_at = Some(clock::now());
            status.gaps.extend(lost);
            let excess = status.gaps.len().saturating_sub(MAX_REPORTED_GAPS);
            status.gaps.drain(..excess);
        });
    }

    /// Clears the reported gaps once a backup from after the last gap exists.
    async fn clear_covered_gaps(&mut self) -> Result<(), BackupError> {
        let (Some((end, checked_at)), Some(progress)) = (self.gap, &self.progress) else {
            return Ok(());
        };
        if checked_at.elapsed() < GAP_CHECK_INTERVAL {
            return Ok(());
        }
        let contents = self.repository.contents(&progress.system_id).await?;
        let mut backups = contents.inventory.backups.values();
        if backups.any(|backup| backup.start_lsn >= end) {
            self.gap = None;
            self.update_status(|status| status.gaps.clear());
        } else {
            self.gap = Some((end, Instant::now()));
        }
        Ok(())
    }

    async fn drop_slot(&self) -> Result<(), BackupError> {
        let Some(client) = &self.client else { return Ok(()) };
        let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1";
        let dropped = self.query("drop the archive's slot", client.query(sql, &[&SLOT]));
        dropped.await.map(drop_rows)
    }

    async fn recreate_slot(&self) -> Result<(), BackupError> {
        self.drop_slot().await?;
        let Some(client) = &self.client else { return Ok(()) };
        let create = "SELECT pg_create_physical_replication_slot($1, true)";
        self.query("create the archive's slot", client.query(create, &[&SLOT]))
            .await
            .map(drop_rows)
    }

    /// Claims the repository, prepares the slot, archives the timeline history files and finds the last archived
    /// segment.
    async fn init_epoch(&self, epoch: u64) -> Result<TimelineProgress, BackupError> {
        let client = self
            .client
            .as_ref()
            .ok_or(BackupError::Timeout("connecting to the server"))?;
        let sql = "SELECT (SELECT system_identifier::text FROM pg_control_system()),
            ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int,
            (SELECT wal_status FROM pg_replication_slots WHERE slot_name = $1)";
        let row = self.query("inspect the WAL", client.query_one(sql, &[&SLOT])).await?;
        let (system_id, timeline): (String, i32) = (row.get(0), row.get(1));
        let slot: Option<String> = row.get(2);
        if let Err(rejected) = self.repository.claim(&system_id, &(self.owner)()).await {
            if matches!(rejected, BackupError::Claimed { .. }) {
                // The slot would retain WAL that is never archived.
                self.drop_slot().await?;
            }
            return Err(rejected);
        }
        if slot.is_none_or(|status| status == "lost") {
            self.recreate_slot().await?;
        }
        let timeline = u32::try_from(timeline).unwrap_or(0);
        let dir = self.server.data.join("pg_wal");
        let history = archive_histories(&self.repository, &system_id, timeline, &dir).await?;
        let contents = self.repository.contents(&system_id).await?;
        let archived = history.last_of(&contents.inventory.segments);
        self.update_status(|status| {
            status.active = true;
            status.timeline = timeline;
            status.archived_until = archived.map_or(Lsn(0), Segment::end);
            status.archived_at = contents.archived_at;
        });
        Ok(TimelineProgress {
            epoch,
            system_id,
            history,
            archived,
        })
    }
}

fn drop_rows(_: Vec<tokio_postgres::Row>) {}

/// Archives the history files of a timeline and its ancestors, skipping files that do not exist.
async fn archive_histories(
    repository: &BackupRepository,
    system_id: &str,
    timeline: u32,
    dir: &Path,
) -> Result<History, BackupError> {
    let read_history = |timeline: u32| std::fs::read_to_string(dir.join(history_name(timeline))).unwrap_or_default();
    let history = History::parse(timeline, &read_history(timeline));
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

fn list_segments(dir: &Path) -> Result<BTreeSet<Segment>, BackupError> {
    let mut segments = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(BackupError::file("list", dir))? {
        let name = entry.map_err(BackupError::file("list", dir))?.file_name();
        segments.extend(name.to_str().and_then(Segment::parse));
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

pub(crate) fn parse_lsn(text: &str) -> Result<Lsn, BackupError> {
    text.parse()
        .map_err(|error: conclave_cluster_state::database::MalformedLsn| BackupError::Other(error.to_string()))
}

pub(crate) async fn connect(server: &LocalServer) -> Result<Client, BackupError> {
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&server.socket_dir)
        .port(server.port)
        .user(conclave_postgres::SUPERUSER)
        .password(&server.password)
        .dbname("postgres")
        .application_name("conclave archiver")
        .options("-c statement_timeout=0")
        .connect_timeout(CONNECT_TIMEOUT);
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, config.connect(NoTls));
    let (client, connection) = connecting
        .await
        .map_err(|_| BackupError::Timeout("connecting to the server"))?
        .map_err(BackupError::query("connect"))?;
    Tasks::new("WAL archiver").spawn("archiver session", async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "the archiver's session has ended");
        }
    });
    Ok(client)
}
