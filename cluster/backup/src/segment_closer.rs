//! Closes the primary's WAL segment after a change, so that it can be archived, and proves that an idle cluster has
//! none. This job never waits for a backup target.
//!
//! One job serves both targets. Two would each take the other's markers for changes.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_postgres::Database;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::Client;

use crate::idle_period::IdlePeriod;
use crate::monitor::BackupStatus;
use crate::recovery_point::Candidates;
use crate::segment_schedule::SegmentSchedule;
use crate::session::{commit_marker, connect, current_point, query};
use crate::{ArchiveOptions, BackupError, state};

/// Maximum interval between two candidates for the recovery point.
pub(crate) const MAX_MARKER_INTERVAL: Duration = Duration::from_secs(5);
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The results of this job in one replication epoch, from which the monitor derives the recovery point.
#[derive(Default)]
pub(crate) struct Markers {
    pub(crate) epoch: u64,
    pub(crate) candidates: Candidates,
    /// The current idle period, or the last one.
    pub(crate) idle: Option<IdlePeriod>,
    /// Whether the monitor has failed to store the idle period. Only a segment can then advance the recovery point.
    pub(crate) needs_segment: bool,
}

/// The channels between this job and one target's monitor.
#[derive(Clone)]
pub(crate) struct TargetMarkers {
    pub(crate) markers: Arc<Mutex<Markers>>,
    pub(crate) backups: watch::Receiver<BackupStatus>,
}

pub(crate) fn start(options: &ArchiveOptions, targets: Vec<TargetMarkers>, tasks: &Tasks) {
    let Some(database) = options.database.managed() else {
        return;
    };
    let job = Job::new("WAL segment closer")
        .max_age(crate::MAX_UPLOAD_AGE)
        .only_while(database.primary_condition())
        .quiet();
    let closer = SegmentCloser {
        options: options.clone(),
        database: database.clone(),
        targets,
        epoch: 0,
        schedule: SegmentSchedule::new(options.interval, Instant::now()),
        client: None,
        version: None,
        delay: Duration::ZERO,
    };
    tasks.spawn_job(job, closer);
}

/// Identifies the contents of everything that is backed up.
struct DataVersion {
    revision: i64,
    state: Arc<ClusterState>,
    read_at: Timestamp,
}

impl DataVersion {
    fn is_unchanged_since(&self, earlier: &Self) -> bool {
        let has_clock_advanced = self.read_at >= earlier.read_at;
        has_clock_advanced && self.revision == earlier.revision && !state::differ(&earlier.state, &self.state)
    }
}

struct SegmentCloser {
    options: ArchiveOptions,
    database: Database,
    targets: Vec<TargetMarkers>,
    epoch: u64,
    schedule: SegmentSchedule,
    client: Option<Client>,
    /// The version after the previous round, if that round succeeded.
    version: Option<DataVersion>,
    delay: Duration,
}

impl Work for SegmentCloser {
    async fn round(&mut self) -> RoundResult {
        self.delay = self.options.interval.min(MAX_MARKER_INTERVAL);
        let Some(epoch) = self.database.serving_epoch() else {
            return Ok(Round::NotDue);
        };
        if self.epoch != epoch {
            self.suspend();
            self.schedule = SegmentSchedule::new(self.options.interval, Instant::now());
            self.epoch = epoch;
            self.update_markers(|markers| markers.epoch = epoch);
        }
        let client = match self.client.take() {
            Some(client) => client,
            None => connect(self.database.local()).await?,
        };
        self.advance(&client).await?;
        self.client = Some(client);
        Ok(Round::Done)
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }

    fn suspend(&mut self) {
        self.client = None;
        self.version = None;
        self.epoch = 0;
        self.update_markers(|markers| *markers = Markers::default());
    }
}

impl SegmentCloser {
    fn update_markers(&self, mut change: impl FnMut(&mut Markers)) {
        for target in &self.targets {
            change(&mut target.markers.lock());
        }
    }

    async fn advance(&mut self, client: &Client) -> Result<(), BackupError> {
        let previous = self.version.take();
        let started = Instant::now();
        // This point precedes the version, so an unchanged version covers it.
        let end = current_point(client).await?;
        let mut version = self.read_version().await;
        let versions = version.as_ref().zip(previous.as_ref());
        let is_unchanged = versions.is_some_and(|(version, previous)| version.is_unchanged_since(previous));
        let mut needs_segment = false;
        self.update_markers(|markers| needs_segment |= std::mem::take(&mut markers.needs_segment));
        if needs_segment || !is_unchanged {
            self.schedule.record_change(clock::now());
        }
        let newest_backup = |target: &TargetMarkers| target.backups.borrow().details.created_at;
        if let Some(ended_at) = self.targets.iter().filter_map(newest_backup).max() {
            self.schedule.record_backup(ended_at, started);
        }

        if self.schedule.needs_marker() {
            let marker = commit_marker(client).await?;
            self.update_markers(|markers| markers.candidates.push(marker));
            self.schedule.record_marker(marker);
            // The revision counts the marker's transaction too.
            if let Some(version) = &mut version {
                version.revision += 1;
            }
        }
        match self.schedule.time_to_close(Instant::now()) {
            Some(Duration::ZERO) => {
                query("close the WAL segment", client.batch_execute("SELECT pg_switch_wal()")).await?;
                self.schedule.record_closed(started);
            }
            Some(remaining) => self.delay = self.delay.min(remaining),
            None => self.schedule.record_closed(started),
        }
        if let Some(start) = self.schedule.idle_since().filter(|start| start.time < end.time) {
            self.update_markers(|markers| markers.idle = Some(IdlePeriod { start, end }));
        }
        self.version = version;
        Ok(())
    }

    /// Returns `None` after a failure, which counts as a change.
    async fn read_version(&self) -> Option<DataVersion> {
        let reading = async {
            Ok(DataVersion {
                revision: (self.options.revision)().await?,
                state: self.options.consensus.linearizable().await?,
                read_at: clock::now(),
            })
        };
        let result = tokio::time::timeout(VERSION_TIMEOUT, reading).await;
        result
            .unwrap_or(Err(BackupError::Timeout("looking for changes")))
            .inspect_err(|error| tracing::debug!(%error, "failed to look for changes; assuming that there are some"))
            .ok()
    }
}
