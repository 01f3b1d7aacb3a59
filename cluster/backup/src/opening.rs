//! Opens the archive for a primary. Nothing else writes to the target before this has succeeded.
//!
//! The number of requests does not depend on the number of past timelines.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use conclave_cluster_state::database::Lsn;
use conclave_postgres::LocalServer;
use tokio_postgres::Client;

use crate::divergence::Divergence;
use crate::session::{flush_position, segment_size, system_id_and_timeline};
use crate::stopped_wal::{RestorableEnd, restorable_end};
use crate::takeover::move_above;
use crate::wal::{History, Segment, SegmentSize, history_name};
use crate::wal_archiver::read_segment;
use crate::{ArchiveOptions, BackupError, BackupRepository, RepositoryContents};

/// The archive of a primary's timeline.
pub(crate) struct OpenArchive {
    pub(crate) repository: BackupRepository,
    pub(crate) system_id: String,
    pub(crate) history: History,
    pub(crate) segment_size: SegmentSize,
    /// The last archived segment of the history.
    pub(crate) archived: Option<Segment>,
    pub(crate) archived_at: Option<jiff::Timestamp>,
    /// The result of [`Divergence::last_abandoned_timeline`].
    pub(crate) abandoned_timeline: Option<u32>,
}

/// The server's `pg_wal` directory.
pub(crate) struct LocalWal(PathBuf);

impl LocalWal {
    pub(crate) fn of(server: &LocalServer) -> Self {
        Self(server.data.join("pg_wal"))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns a timeline's history file. The first timeline has none, and those of old timelines are removed.
    pub(crate) fn history_text(&self, timeline: u32) -> Result<Option<Bytes>, BackupError> {
        let path = self.0.join(history_name(timeline));
        match std::fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(read.map_err(BackupError::file("read", path))?.into())),
        }
    }

    /// Returns a timeline with the ancestors that the repository may have.
    pub(crate) async fn history(
        &self,
        repository: &BackupRepository,
        system_id: &str,
        timeline: u32,
    ) -> Result<History, BackupError> {
        let text = self.history_text(timeline)?.unwrap_or_default();
        let detached = repository.detached_timelines(system_id).await?;
        Ok(History::parse(timeline, &String::from_utf8_lossy(&text)).without_ancestors_of(&detached))
    }
}

/// Compares the target with the primary's WAL, and archives the history files that it lacks.
///
/// # Errors
/// [`BackupError::Claimed`] if the target is another cluster's, and [`BackupError::UnfinishedClaim`] until the database
/// has moved above history that it lacks. [`BackupError::Reverted`] if that needs an operator's consent.
pub(crate) async fn open(
    options: &ArchiveOptions,
    repository: BackupRepository,
    client: &Client,
    wal: &LocalWal,
) -> Result<OpenArchive, BackupError> {
    let (system_id, timeline) = system_id_and_timeline(client).await?;
    let is_copy = options.consensus.state().borrow().is_copy();
    repository
        .claim_unless_copy(&system_id, &(options.owner)(), is_copy)
        .await?;
    let history = wal.history(&repository, &system_id, timeline).await?;
    let contents = repository.listing(&system_id).await?;
    let flushed = flush_position(client).await?;
    let divergence = Divergence {
        history: &history,
        flushed,
        contents: &contents,
    };
    let archive = OpenArchive {
        segment_size: segment_size(client).await?,
        archived: history.last_of(&contents.inventory.segments),
        archived_at: contents.archived_at,
        abandoned_timeline: divergence.last_abandoned_timeline(),
        history: history.clone(),
        repository,
        system_id,
    };
    if divergence.is_target_ahead()
        || archive.has_other_history(&contents, wal).await?
        || archive.has_other_wal(wal).await?
    {
        let gives_up_writes = archive.has_newer_writes(wal, flushed).await?;
        let repository = &archive.repository;
        move_above(options, repository, &archive.system_id, timeline, gives_up_writes).await?;
        return Err(BackupError::UnfinishedClaim);
    }
    archive.add_histories(&contents, wal).await?;
    Ok(archive)
}

impl OpenArchive {
    /// Returns whether a restore would give writes that the primary lacks. An unused timeline or a damaged segment also
    /// makes the primary move, but it loses nothing.
    async fn has_newer_writes(&self, wal: &LocalWal, flushed: Lsn) -> Result<bool, BackupError> {
        let inventory = self.repository.contents(&self.system_id).await?.inventory;
        let segment = match restorable_end(&inventory, &self.history) {
            None => return Ok(false),
            Some(RestorableEnd::LaterTimeline) => return Ok(true),
            Some(RestorableEnd::Backup(_, end)) => return Ok(end > flushed),
            Some(RestorableEnd::Segment(segment)) if segment.end() > flushed => return Ok(true),
            Some(RestorableEnd::Segment(segment)) => segment,
        };
        let Some(own) = read_segment(wal.path(), segment).await? else {
            return Ok(false);
        };
        match self.repository.segment(&self.system_id, segment).await {
            Err(BackupError::Damaged { .. }) => Ok(false),
            stored => Ok(stored? != own),
        }
    }

    /// Returns whether the target uses one of the primary's timeline numbers for another branch. A history file repeats
    /// those of its ancestors, so the highest one decides.
    async fn has_other_history(&self, contents: &RepositoryContents, wal: &LocalWal) -> Result<bool, BackupError> {
        let mut timelines = self.history.timelines();
        let Some(timeline) = timelines.rfind(|timeline| contents.stored_histories.contains(timeline)) else {
            return Ok(false);
        };
        let stored = self.repository.intact_history_text(&self.system_id, timeline).await?;
        let both = stored.zip(wal.history_text(timeline)?);
        Ok(both.is_some_and(|(stored, own)| stored != own))
    }

    /// Returns whether the last archived segment is not the primary's. After a revert of its disk, a server writes
    /// other WAL under the same names. No restore could pass a damaged segment either.
    async fn has_other_wal(&self, wal: &LocalWal) -> Result<bool, BackupError> {
        let Some(segment) = self.archived else {
            return Ok(false);
        };
        let Some(own) = read_segment(wal.path(), segment).await? else {
            return Ok(false);
        };
        match self.repository.segment(&self.system_id, segment).await {
            Err(BackupError::Damaged { .. }) => Ok(true),
            stored => Ok(stored? != own),
        }
    }

    /// Archives the missing history files of the timelines along which a backup can be restored.
    async fn add_histories(&self, contents: &RepositoryContents, wal: &LocalWal) -> Result<(), BackupError> {
        let backups = contents.inventory.backups.values();
        let oldest = backups
            .map(|backup| backup.timeline)
            .fold(self.history.timeline, u32::min);
        let is_missing = |timeline: &u32| *timeline >= oldest && !contents.stored_histories.contains(timeline);
        for timeline in self.history.timelines().filter(is_missing) {
            if let Some(text) = wal.history_text(timeline)? {
                self.repository.put_history(&self.system_id, timeline, text).await?;
            }
        }
        Ok(())
    }
}
