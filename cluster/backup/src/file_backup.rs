//! A backup of a cluster whose database is external.
//!
//! The leader archives the files and keys continuously. A backup advances the marker in the cluster state, waits until
//! the archive has reached it, and names that point in a manifest. Schedules and retention treat it as a base backup.

use std::time::Duration;

use conclave_cluster_state::backup::external_archive_id;
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::BACKUP_MARKER;
use conclave_cluster_state::{ClusterState, Command, Response};
use conclave_consensus::ConsensusError;
use conclave_net::NodeIdentity;
use conclave_runtime::clock;
use tokio::time::Instant;

use crate::create::reserve_id;
use crate::manifest::{Compression, EXTERNAL_DATABASE};
use crate::state::{ArchiveEnd, archive_end, latest_files};
use crate::wal::SegmentSize;
use crate::{BackupError, BackupRepository, Manifest};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which an error of the archiver is tolerated. The error may be stale after an election or a claim.
const ERROR_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a backup that has only files and keys.
pub struct FileBackup<'a> {
    pub repository: &'a BackupRepository,
    pub identity: &'a NodeIdentity,
    /// The cluster's owner name in the repository.
    pub owner: String,
}

impl FileBackup<'_> {
    /// Creates a backup that includes the current `state`. `problem` returns the reason why the leader cannot archive.
    ///
    /// # Errors
    /// Fails if the cluster has no quorum, or if the leader keeps failing to archive.
    pub async fn create<Proposal, Problem>(
        &self,
        state: &ClusterState,
        propose: impl FnOnce(Command) -> Proposal,
        problem: impl Fn() -> Problem,
    ) -> Result<Manifest, BackupError>
    where
        Proposal: Future<Output = Result<Response, ConsensusError>>,
        Problem: Future<Output = Option<String>>,
    {
        let began_at = clock::now();
        let repository = self.repository;
        let system_id = external_archive_id(&self.identity.cluster_id);
        repository.claim(&system_id, &self.owner).await?;
        // A restored cluster has an older marker than its archive.
        let archived = archive_end(repository, &system_id).await?.map_or(0, |end| end.marker.0);
        let current = state.setting_or_default(&BACKUP_MARKER);
        let next = current.max(archived) + 1;
        let marker = match propose(BACKUP_MARKER.put_if_unchanged(state, &next)).await {
            Ok(_) => next,
            // A concurrent backup has advanced the marker since `state`, which serves this backup too.
            Err(ConsensusError::Rejected(_)) => archived.max(current + 1),
            Err(error) => return Err(error.into()),
        };
        let end = self.wait_for_marker(&system_id, Lsn(marker), problem).await?;
        let files = latest_files(repository, &system_id).await?;
        let id = reserve_id(repository, &system_id, began_at).await?;
        let manifest = Manifest {
            // The backup has no parts, so the previous release can read it.
            version: Compression::Gzip.manifest_version(),
            id,
            system_id,
            cluster_id: self.identity.cluster_id.clone(),
            made_by: self.identity.name.clone(),
            postgres_version: EXTERNAL_DATABASE.to_owned(),
            began_at,
            ended_at: end.time,
            timeline: end.timeline,
            start_lsn: end.marker,
            end_lsn: end.marker,
            segment_size: SegmentSize::default(),
            bytes: files.iter().map(|(_, file)| file.size).sum(),
            parts: Vec::new(),
        };
        repository.put_manifest(&manifest).await?;
        Ok(manifest)
    }

    async fn wait_for_marker<Problem: Future<Output = Option<String>>>(
        &self,
        system_id: &str,
        marker: Lsn,
        problem: impl Fn() -> Problem,
    ) -> Result<ArchiveEnd, BackupError> {
        let mut last_healthy_at = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let end = archive_end(self.repository, system_id).await?;
            match (problem().await, end) {
                (None, Some(end)) if end.marker >= marker => return Ok(end),
                (None, _) => last_healthy_at = Instant::now(),
                (Some(reason), _) if last_healthy_at.elapsed() >= ERROR_TIMEOUT => {
                    return Err(BackupError::Other(format!("no backup was created: {reason}")));
                }
                (Some(_), _) => {}
            }
        }
    }
}
