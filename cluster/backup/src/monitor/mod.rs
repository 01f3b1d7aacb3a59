//! Compares the target's contents with the primary's WAL, and records the recovery point for all nodes.

mod external;

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::backup::{BackupProgress, RecoveryPoint};
use conclave_cluster_state::database::Lsn;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock};
use conclave_status::details::{BackupDetails, WalArchiveDetails};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::idle_period::IdlePeriod;
use crate::opening::LocalWal;
use crate::recovery_point::Coverage;
use crate::repository::history_object;
use crate::schedule::{is_in_future, max_backup_age};
use crate::segment_closer::{MAX_MARKER_INTERVAL, Markers};
use crate::state::{KeptBackups, StateStatus};
use crate::target_check::CheckedTarget;
use crate::wal::History;
use crate::{ArchiveOptions, BackupError, BackupRepository, Manifest, RepositoryContents, UnusableReason};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After a listing, the monitor pauses for this multiple of its duration. A busy cluster has many segments.
const LISTING_PAUSE_FACTOR: u32 = 4;
/// Maximum interval between two listings of the target. Each archived segment causes one too.
const MAX_LISTING_INTERVAL: Duration = Duration::from_secs(60);
/// The recovery point is late when it is older than this many segment intervals and [`LAG_ALLOWANCE`].
const LATE_INTERVALS: u32 = 3;
const LAG_ALLOWANCE: Duration = Duration::from_secs(60);

/// The base backups, as the primary's node sees them.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackupStatus {
    pub(crate) details: BackupDetails,
    /// The backups whose files must be kept, unless some are of a newer version.
    pub(crate) kept: Option<KeptBackups>,
    /// The first segments that are missing after the newest backup.
    pub(crate) gap: Option<String>,
    /// Whether archiving works, and the latest listing has found that gap or abandoned writes after the newest backup.
    pub(crate) needs_backup: bool,
}

impl BackupStatus {
    fn awaits_backup(&self) -> bool {
        self.needs_backup || self.details.count == Some(0)
    }
}

pub(crate) struct Monitor {
    pub(crate) options: ArchiveOptions,
    pub(crate) target: CheckedTarget,
    pub(crate) wal: watch::Receiver<WalArchiveDetails>,
    pub(crate) state: watch::Receiver<StateStatus>,
    pub(crate) markers: Arc<Mutex<Markers>>,
    /// The highest timeline with archived writes that this cluster lacks.
    pub(crate) abandoned_timeline: watch::Receiver<Option<u32>>,
    pub(crate) status: watch::Sender<BackupStatus>,
}

/// What the monitor remembers while this node has the primary.
#[derive(Default)]
struct Term {
    epoch: u64,
    /// The idle period that the target has.
    idle: Option<IdlePeriod>,
    paused_until: Option<Instant>,
    /// The time of the last listing, and the end of the archived WAL then, if archiving worked.
    listed: Option<(Instant, Option<Lsn>)>,
}

struct MonitorJob {
    monitor: Monitor,
    term: Term,
}

impl Work for MonitorJob {
    async fn round(&mut self) -> RoundResult {
        let options = &self.monitor.options;
        let system_id = options.system_id();
        let Some((system_id, epoch)) = system_id.zip(options.database.serving_epoch()) else {
            return Ok(Round::NotDue);
        };
        if self.term.epoch != epoch {
            self.term = Term {
                epoch,
                ..Term::default()
            };
        }
        // A listing that fails stays due, so the next round repeats it.
        self.monitor.update(&system_id, &mut self.term).await?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        self.monitor.target.changed().await;
    }

    fn suspend(&mut self) {
        self.term = Term::default();
        self.monitor.status.send_replace(BackupStatus::default());
    }
}

impl Monitor {
    pub(crate) fn start(self, tasks: &Tasks) {
        let job = Job::new(self.options.role.pick("backup monitor", "second backup monitor"))
            .every(POLL_INTERVAL)
            .min_delay(POLL_INTERVAL)
            .retry_after(MAX_MARKER_INTERVAL)
            .max_age(crate::MAX_UPLOAD_AGE)
            .only_while(self.options.database.primary_condition())
            .quiet();
        let work = MonitorJob {
            monitor: self,
            term: Term::default(),
        };
        tasks.spawn_job(job, work);
    }

    async fn update(&self, system_id: &str, term: &mut Term) -> Result<(), BackupError> {
        if self.options.database.is_external() {
            return self.update_external(system_id, term).await;
        }
        let interval = self.options.interval;
        let started = Instant::now();
        if term.paused_until.is_some_and(|until| started < until) {
            return Ok(());
        }
        // The target check reports a target that cannot be used.
        let Ok(Some(repository)) = self.target.current() else {
            return Ok(());
        };
        let wal = self.wal.borrow().clone();
        let archived_until = (wal.active && wal.trouble.is_none()).then_some(wal.archived_until);
        let max_age = match self.status.borrow().awaits_backup() {
            true => interval.min(MAX_MARKER_INTERVAL),
            false => interval.min(MAX_LISTING_INTERVAL),
        };
        let is_current = |(at, then): (Instant, Option<Lsn>)| then == archived_until && at.elapsed() < max_age;
        if !term.listed.is_some_and(is_current) {
            self.inspect(&repository, system_id, &wal, term).await?;
            let pause = started.elapsed() * LISTING_PAUSE_FACTOR;
            term.paused_until = Some(Instant::now() + pause.min(max_age));
            term.listed = Some((Instant::now(), archived_until));
        }
        Ok(())
    }

    async fn inspect(
        &self,
        repository: &BackupRepository,
        system_id: &str,
        wal: &WalArchiveDetails,
        term: &mut Term,
    ) -> Result<(), BackupError> {
        let mut contents = repository.base_backups(system_id).await?;
        let mut status = self.describe(repository, &contents).await;
        let highest = contents.inventory.last_timeline();
        if wal.active && highest > wal.timeline {
            status.details.error = Some(format!(
                "another cluster with the same identity has created a backup on timeline {highest}, which a restore \
                 would prefer. Stop that cluster, and run `conclave backup claim`"
            ));
        }
        // This cluster has no recovery point in another cluster's target.
        if !wal.active || wal.trouble.is_some() || status.details.error.is_some() {
            self.status.send_modify(|old| {
                *old = BackupStatus {
                    gap: old.gap.take(),
                    ..status
                }
            });
            return Ok(());
        }
        let history = self.history(repository, system_id, wal.timeline).await?;
        let mut backups = contents.inventory.oldest_first();
        backups.retain(|backup| history.contains(backup.timeline, backup.end_lsn));
        let newest = backups.pop().cloned();
        if let Some(newest) = &newest {
            repository.add_segments_from(newest, &mut contents).await?;
        }
        self.store_idle_period(repository, system_id, wal, term).await;
        let state = self.state.borrow().clone();
        let coverage = Coverage {
            inventory: &contents.inventory,
            history: &history,
            wal_until: wal.archived_until,
            state_until: state.complete_until,
            state_times: &state.exact_times,
        };
        status.gap = coverage.gap();
        let abandoned = *self.abandoned_timeline.borrow();
        let is_outdated = newest.as_ref().is_some_and(|backup| Some(backup.timeline) <= abandoned);
        status.needs_backup = status.gap.is_some() || is_outdated;
        self.status.send_replace(status);

        let recorded = self
            .options
            .consensus
            .state()
            .borrow()
            .backup_progress(self.options.role);
        let previous = recorded.as_ref().and_then(|recorded| recorded.recovery_point);
        let current = BackupProgress {
            target_id: repository.id().unwrap_or_default().to_owned(),
            system_id: system_id.to_owned(),
            backup_created_at: newest.map(|backup| backup.ended_at),
            recovery_point: self.recovery_point(&coverage, previous, term),
            archived_until: wal.archived_until,
            max_lag_seconds: self.max_lag_seconds(),
        };
        if recorded.as_ref() != Some(&current) && self.options.database.serving_epoch().is_some() {
            let command = self.options.settings().progress.put(&current);
            self.options.consensus.propose(command).await?;
        }
        Ok(())
    }

    /// Returns the primary's history, and puts its file back if the target has lost it.
    async fn history(
        &self,
        repository: &BackupRepository,
        system_id: &str,
        timeline: u32,
    ) -> Result<History, BackupError> {
        let database = self.options.database.managed();
        let wal = LocalWal::of(
            database
                .ok_or_else(|| BackupError::other("the database is external"))?
                .local(),
        );
        if let Some(text) = wal.history_text(timeline)?
            && repository.intact_history_text(system_id, timeline).await?.is_none()
        {
            repository.claim(system_id, &(self.options.owner)()).await?;
            repository
                .put_overwrite(&history_object(system_id, timeline), text)
                .await?;
            tracing::warn!(
                timeline,
                "a history file in the backup target was missing or unreadable, and has been put back"
            );
        }
        wal.history(repository, system_id, timeline).await
    }

    /// Stores the latest idle period, once the WAL is archived up to its start.
    async fn store_idle_period(
        &self,
        repository: &BackupRepository,
        system_id: &str,
        wal: &WalArchiveDetails,
        term: &mut Term,
    ) {
        let latest = {
            let markers = self.markers.lock();
            markers.idle.filter(|_| markers.epoch == term.epoch)
        };
        let Some(period) = latest.filter(|period| period.start.lsn <= wal.archived_until && latest != term.idle) else {
            return;
        };
        let storing = async {
            repository.claim(system_id, &(self.options.owner)()).await?;
            repository.put_idle_period(system_id, wal.timeline, period).await
        };
        match storing.await {
            Ok(()) => term.idle = Some(period),
            // The WAL archiver reports the error if it affects segments too.
            Err(error) => {
                tracing::warn!(%error, "failed to record that the cluster is idle; archiving a WAL segment instead");
                let mut markers = self.markers.lock();
                markers.idle = None;
                markers.needs_segment = true;
            }
        }
    }

    fn recovery_point(
        &self,
        coverage: &Coverage<'_>,
        previous: Option<RecoveryPoint>,
        term: &Term,
    ) -> Option<RecoveryPoint> {
        let mut markers = self.markers.lock();
        // The markers of an earlier epoch may be on another timeline.
        if markers.epoch != term.epoch {
            return previous;
        }
        let mut point = markers.candidates.latest(coverage, previous)?;
        if let Some(period) = term.idle.filter(|period| period.start == point) {
            point.time = period.end.time;
        }
        Some(point)
    }

    fn max_lag_seconds(&self) -> i64 {
        let max_lag = self.options.interval * LATE_INTERVALS + LAG_ALLOWANCE * conclave_runtime::timeout_scale();
        max_lag.as_secs().cast_signed()
    }

    async fn describe(&self, repository: &BackupRepository, contents: &RepositoryContents) -> BackupStatus {
        let backups = contents.inventory.oldest_first();
        let unreadable = unreadable_backups(repository, contents).await;
        let newest = backups.last();
        let now = clock::now();
        let from_future = backups.iter().filter(|backup| is_in_future(backup.began_at, now));
        let next_at = |backup: &&Manifest| self.options.schedule.as_ref()?.next_after(backup.began_at);
        let details = BackupDetails {
            count: Some(backups.len()),
            id: newest.map(|backup| backup.id.clone()),
            created_at: newest.map(|backup| backup.ended_at),
            verified_at: newest.and_then(|backup| Some(contents.verified.get(&backup.id)?.at)),
            max_age_seconds: newest.map(|backup| max_backup_age(backup, self.options.schedule.as_ref()).as_secs()),
            next_at: newest.and_then(next_at),
            from_future: from_future.map(|backup| backup.id.clone()).collect(),
            unreadable,
            ..BackupDetails::default()
        };
        // The files that a newer version's backup needs are not known.
        let is_newer = |reason: &UnusableReason| matches!(reason, UnusableReason::Newer(_));
        let kept = KeptBackups::of(&contents.inventory).filter(|_| !contents.unusable.values().any(is_newer));
        BackupStatus {
            details,
            kept,
            gap: None,
            needs_backup: false,
        }
    }
}

async fn unreadable_backups(repository: &BackupRepository, contents: &RepositoryContents) -> Vec<String> {
    let damaged = contents
        .unusable
        .iter()
        .filter(|(_, reason)| matches!(reason, UnusableReason::Damaged(_)));
    let mut ids: Vec<String> = damaged.map(|(id, _)| id.clone()).collect();
    // A rule that goes by age reaches the oldest backups first, and a restore needs the newest one.
    let mut backups = contents.inventory.backups.values();
    if let Some(newest) = backups.next_back()
        && repository.is_backup_cold(newest).await
    {
        ids.push(newest.id.clone());
    }
    for backup in backups {
        if !repository.is_backup_cold(backup).await {
            break;
        }
        ids.push(backup.id.clone());
    }
    ids.sort();
    ids
}
