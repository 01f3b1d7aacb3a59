//! Collects the findings for [`super::repair`], and rewinds or replaces a standby's data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_consensus::{IrreversibleStep, StepKind};
use conclave_runtime::FailureTimeout;
use conclave_status::details::{Repair, RepairReason};
use futures::future::join_all;

use super::decide::DriverView;
use super::programs::ShutdownMode;
use super::repair::{self, Findings};
use super::session::{CopySource, Session};
use super::task::DriverTask;
use super::{Driver, kept_data, rewind, version_of};
use crate::{DatabaseError, lost_writes};

/// Timeout for asking the cluster, which may include a checkpoint on the primary.
const FINDINGS_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(30);
/// The name under which a rebuild keeps the old data directory, until the next rebuild.
const KEPT_BY_REBUILD: &str = "data.before-rebuild";
/// The name of the old data directory between a rewind by copying and its deletion.
const REWOUND_NAME: &str = "data.rewound";
/// Interval at which a copy checks that the cluster still works without this standby.
const SPARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SPARE_CHECK_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// The number of consecutive failed checks that interrupts a copy.
const MAX_FAILED_CHECKS: u32 = 2;
/// The space that must stay free beside a copy, for its WAL and for Raft.
const SPARE_BYTES: u64 = 128 << 20;

/// The purpose of a query of the primary.
#[derive(Clone, Copy)]
enum SourceQuery {
    Describe,
    /// Also write a commit, and wait until a quorum has acknowledged it.
    Commit,
    /// Also measure its databases.
    Measure,
}

impl DriverTask {
    fn driver(&self) -> Driver {
        let shared = Arc::clone(&self.shared);
        Driver { shared }
    }

    /// Asks the primary and the other nodes. Returns `None` if the primary does not respond or an election begins.
    pub(super) async fn ask_cluster(&self, view: &DriverView<'_>) -> Option<Findings> {
        let upstream = self.shared.gates.borrow().upstream?;
        let asking = tokio::time::timeout(FINDINGS_TIMEOUT.get(), self.collect_findings(view, upstream));
        let result = tokio::select! {
            result = asking => result.unwrap_or(Err(DatabaseError::Timeout("querying the primary"))),
            () = self.until_upstream_changes() => return None,
        };
        result
            .inspect_err(|error| tracing::debug!(%error, "failed to ask the primary about a repair; retrying"))
            .ok()
    }

    async fn collect_findings(&self, view: &DriverView<'_>, upstream: NodeId) -> Result<Findings, DatabaseError> {
        let source = self.query_source(SourceQuery::Describe).await?;
        let state = &self.driver_state;
        let local_version = version_of(&self.programs.layout.data);
        let mut findings = Findings {
            timeline: source.timeline,
            version_differs: local_version.is_some_and(|version| version != source.version),
            is_wal_removed: state.repair.received.is_some_and(|lsn| source.has_removed(lsn)),
            is_spare: self.is_spare(&source),
            may_pause_commits: self.may_pause_commits(),
            is_tail_uncertain: state.is_tail_uncertain(view.raft_term),
            ..Findings::default()
        };
        if repair::unusable_data(view).is_some() {
            return Ok(findings);
        }
        let driver = self.driver();
        if let Some(end) = state.repair.end {
            findings.relation = Some(driver.compare_wal(upstream, end).await?);
        }
        if let Some(end) = state.acknowledged_end() {
            findings.acknowledged_relation = Some(driver.compare_wal(upstream, end).await?);
        }
        if findings.is_ahead() && findings.is_spare {
            // A primary that was reverted with its memory still lists the standbys that it had at that time.
            let commit = tokio::time::timeout(SPARE_CHECK_TIMEOUT.get(), self.query_source(SourceQuery::Commit));
            findings.is_spare = matches!(commit.await, Ok(Ok(_)));
        }
        findings.other_repairs = self.other_repairs().await;
        Ok(findings)
    }

    /// Returns the repairs of the other nodes. A node that is down or hangs loses its turn.
    async fn other_repairs(&self) -> Vec<Repair> {
        let clients = self.driver().clients();
        let state = Arc::clone(&self.shared.state.borrow());
        let mut requests = Vec::new();
        for id in state.nodes().keys() {
            if *id != self.shared.me {
                requests.push(clients.observe(*id, None, Duration::ZERO));
            }
        }
        let responses = join_all(requests).await.into_iter().flatten();
        let working = responses.filter(|node| node.stall.hung_seconds == 0);
        working.filter_map(|node| node.copy.repair).collect()
    }

    async fn query_source(&self, query: SourceQuery) -> Result<CopySource, DatabaseError> {
        let programs = &self.programs;
        let connecting = Session::connect_upstream(&programs.layout, programs.password.expose(), "postgres");
        let (session, connection_closed) = connecting.await?;
        let querying = async {
            if matches!(query, SourceQuery::Commit) {
                let commit = "SELECT pg_logical_emit_message(true, 'conclave', 'quorum probe')";
                session.execute("write a probe commit", commit).await?;
            }
            let mut source = session.prepare_as_source().await?;
            if let Some(source) = source.as_mut().filter(|_| matches!(query, SourceQuery::Measure)) {
                source.table_bytes = session.size_of_databases().await?;
            }
            Ok::<_, DatabaseError>(source)
        };
        let source = tokio::select! {
            source = querying => source?,
            () = connection_closed => None,
        };
        source.ok_or_else(|| DatabaseError::Unexpected("the upstream server is not a running primary".into()))
    }

    /// Returns whether `source` can acknowledge commits without this standby.
    fn is_spare(&self, source: &CopySource) -> bool {
        let state = Arc::clone(&self.shared.state.borrow());
        let is_streaming = |id| {
            let node = state.nodes().get(&id);
            node.is_some_and(|node| source.standbys.contains(&node.name))
        };
        repair::is_spare(self.shared.me, state.database(), is_streaming)
    }

    fn may_pause_commits(&self) -> bool {
        let state = Arc::clone(&self.shared.state.borrow());
        let is_requested = self.shared.integrity.pending_request(&state, self.shared.me).is_some();
        let config = state.database().replication_config.as_ref();
        is_requested && config.is_some_and(|config| config.quorum_members.len() == 2)
    }

    /// Stops the server, unless the disk has no room for a copy.
    pub(super) async fn stop_for_repair(&mut self, reason: RepairReason) -> Result<(), DatabaseError> {
        if reason.has_usable_data() && !reason.is_rewind() {
            let staging = self.programs.reset_staging_dir("basebackup");
            let room = staging.and_then(|_| check_room(&self.programs.layout.data));
            room.inspect_err(|error| self.record_repair_failure(reason, error))?;
        }
        self.stop_standby(reason.evidence()).await
    }

    /// Repairs the data directory of the stopped server. After a failed copy, the server starts with its old data.
    pub(super) async fn repair(&mut self, reason: RepairReason) -> Result<(), DatabaseError> {
        let result = if reason.is_rewind() {
            self.rewind(reason).await
        } else {
            self.clone_primary(reason).await
        };
        result.inspect_err(|error| self.record_repair_failure(reason, error))?;
        self.driver_state.record_repaired(reason, self.started.elapsed());
        self.shared.details.send_modify(|details| details.repair_failure = None);
        self.shared.wake.notify_one();
        Ok(())
    }

    fn record_repair_failure(&mut self, reason: RepairReason, error: &DatabaseError) {
        self.driver_state.repair.record_failure(reason, self.started.elapsed());
        let failure = Some(error.to_string());
        self.shared
            .details
            .send_modify(|details| details.repair_failure = failure);
        if reason == RepairReason::Rebuild {
            self.shared.integrity.record_rebuild_failure(error);
        }
    }

    async fn rewind(&mut self, reason: RepairReason) -> Result<(), DatabaseError> {
        let layout = &self.programs.layout;
        let source = self.query_source(SourceQuery::Measure).await?;
        let mut action = "rewound its database".to_owned();
        if let Some(end) = self
            .driver_state
            .repair
            .end
            .filter(|_| reason == RepairReason::UncertainWal)
        {
            let kept = rewind::keep_wal(layout, source.segment_size, self.driver_state.acknowledged_end(), end);
            let name = kept.map_err(DatabaseError::file("keep the WAL of", &layout.data))?;
            action = format!("{action}, and keeps the discarded WAL in postgres/{name}");
        }
        let has_room_for_copy = || require_free_space(&layout.data, "copy", source.table_bytes + SPARE_BYTES).is_ok();
        if source.is_smaller_than_wal() && has_room_for_copy() {
            return self.rewind_by_copying(reason, &action).await;
        }
        rewind::check_room(&layout.data, &source)?;
        self.record_step(StepKind::DatabaseRewound, &action, reason.evidence())?;
        // The crash recovery that `pg_rewind` may run first does not work on a standby.
        let signal = self.programs.layout.standby_signal();
        if signal.exists() {
            std::fs::remove_file(&signal).map_err(DatabaseError::file("remove", &signal))?;
        }
        tracing::info!("running pg_rewind against the primary");
        self.programs.rewind().await
    }

    /// Has the result of a rewind, but transfers less. The old directory has nothing that a rewind would keep.
    async fn rewind_by_copying(&mut self, reason: RepairReason, action: &str) -> Result<(), DatabaseError> {
        let copy = self.copy_primary(reason).await?;
        self.record_step(StepKind::DatabaseRewound, action, reason.evidence())?;
        self.programs.swap_data_dir(&copy, REWOUND_NAME)?;
        // Like a clone, the copy lacks the old WAL in which that position lies.
        self.driver_state.acknowledged = None;
        self.programs.reset_staging_dir(REWOUND_NAME).map(drop)
    }

    /// Copies the primary into a staging directory, and returns that.
    async fn copy_primary(&self, reason: RepairReason) -> Result<PathBuf, DatabaseError> {
        let copying = async {
            let source = self.query_source(SourceQuery::Describe).await?;
            tracing::info!(reason = reason.evidence(), "cloning the primary");
            self.programs.base_backup(source.version).await
        };
        let interrupted = |cause: &str| DatabaseError::Unexpected(format!("the copy was interrupted, because {cause}"));
        let copied = tokio::select! {
            copied = copying => copied,
            () = self.until_upstream_changes() => Err(interrupted("an election began")),
            () = self.until_needed(reason), if reason.has_usable_data() => {
                Err(interrupted("the primary or another standby stopped responding"))
            }
        };
        if copied.is_err()
            && let Err(error) = self.programs.reset_staging_dir("basebackup")
        {
            tracing::warn!(%error, "failed to remove an incomplete copy of the database");
        }
        copied
    }

    async fn clone_primary(&mut self, reason: RepairReason) -> Result<(), DatabaseError> {
        let copy = self.copy_primary(reason).await?;
        if reason == RepairReason::StartFails {
            kept_data::mark_unstarted_copy(&copy)?;
        }
        let state = Arc::clone(&self.shared.state.borrow());
        let me = self.shared.me;
        let kept = match reason {
            RepairReason::LostWrites => lost_writes::new_name(&self.programs.layout),
            RepairReason::ConflictingWal if self.driver_state.repair.is_tail_uncertain => {
                lost_writes::UNCERTAIN.to_owned()
            }
            _ if self.shared.integrity.needs_rebuild(&state, me) => KEPT_BY_REBUILD.to_owned(),
            _ => kept_data::reusable_name(&self.programs.layout.base).to_owned(),
        };
        if reason == RepairReason::LostWrites {
            tracing::error!(
                kept,
                "the cluster has lost acknowledged writes; this node keeps its copy of them"
            );
            let action = format!("has writes that the cluster has lost, and keeps them in postgres/{kept}");
            self.record_step(StepKind::DatabaseWritesLost, &action, reason.evidence())?;
        }
        self.replace_data_dir(&copy, &kept, reason.evidence()).await?;
        self.shared.reported_acknowledged.send_replace(None);
        let integrity = &self.shared.integrity;
        integrity.record_replaced(integrity.pending_request(&state, me))
    }

    /// Replaces the data directory with the complete directory `new`, keeps the old one under the name `kept`, and
    /// records that in the history. A running node replaces its data in no other way.
    pub(super) async fn replace_data_dir(
        &mut self,
        new: &Path,
        kept: &str,
        evidence: &str,
    ) -> Result<(), DatabaseError> {
        self.session = None;
        self.stop(ShutdownMode::Immediate, Duration::from_secs(5)).await?;
        let layout = &self.programs.layout;
        if layout.data.exists() {
            let mut action = format!("replaced its database, and moved the old one to postgres/{kept}");
            if layout.base.join(kept).exists() {
                action.push_str(", whose earlier content it deleted");
            }
            self.record_step(StepKind::DatabaseReplaced, &action, evidence)?;
        }
        self.programs.swap_data_dir(new, kept)
    }

    fn record_step(&self, kind: StepKind, action: &str, evidence: &str) -> Result<(), DatabaseError> {
        let name = &self.node_name;
        let step = IrreversibleStep::new(kind, name, &format!("{name} {action}"), evidence);
        step.queue(&self.node_dir)
            .map_err(|error| DatabaseError::Unexpected(error.to_string()))
    }

    async fn until_upstream_changes(&self) {
        let mut gates = self.shared.gates.subscribe();
        let _closed_or_stopping = gates.wait_for(|gates| gates.upstream.is_none()).await;
    }

    /// Returns when commits or a failover need this standby's old data.
    async fn until_needed(&self, reason: RepairReason) {
        let can_acknowledge = reason == RepairReason::Rebuild && !self.may_pause_commits();
        let mut failed_checks = 0;
        while failed_checks < MAX_FAILED_CHECKS {
            tokio::time::sleep(SPARE_CHECK_INTERVAL).await;
            let query = tokio::time::timeout(SPARE_CHECK_TIMEOUT.get(), self.query_source(SourceQuery::Describe));
            let is_spare = matches!(query.await, Ok(Ok(source)) if !can_acknowledge || self.is_spare(&source));
            failed_checks = if is_spare { 0 } else { failed_checks + 1 };
        }
    }
}

/// Fails unless the disk has room for a second copy of the tables in the data directory `data`.
fn check_room(data: &Path) -> Result<(), DatabaseError> {
    require_free_space(data, "copy", size_of_files(&data.join("base")) + SPARE_BYTES)
}

pub(super) fn require_free_space(data: &Path, purpose: &str, needed: u64) -> Result<(), DatabaseError> {
    let free = conclave_runtime::free_bytes(data).map_err(DatabaseError::file("read the free space of", data))?;
    if free < needed {
        let needed = needed >> 20;
        let free = free >> 20;
        let reason = format!("the {purpose} needs {needed} MiB, but the disk has only {free} MiB free");
        return Err(DatabaseError::Unexpected(reason));
    }
    Ok(())
}

/// Returns the size of the files below `dir`. It skips those that cannot be read, since the directory may be damaged.
pub(super) fn size_of_files(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of_files(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_needs_room_for_a_second_copy() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(data.path().join("base/5")).unwrap();
        check_room(data.path()).unwrap();
        let sparse_table = std::fs::File::create(data.path().join("base/5/1259")).unwrap();
        sparse_table.set_len(15 << 40).unwrap();
        let error = check_room(data.path()).unwrap_err().to_string();
        assert!(error.contains("the copy needs 15728768 MiB"), "{error}");
    }
}
