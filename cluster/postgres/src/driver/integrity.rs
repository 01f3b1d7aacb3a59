//! Tracks whether this node's copy of the database is intact, and whether it is this node's turn to be rebuilt.
//!
//! A scheduled scan finds damage in pages that nobody reads, and the server's own counter reveals it in all others.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::settings::DATABASE_REBUILD;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Backoff, Shutdown, Tasks, allow_blocking, clock, progress};
use conclave_status::details::{ChecksumDetails, Role};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Shared;
use super::page_checksums::{DamagedPage, relation_files, verify_file};
use crate::{DatabaseError, MAX_TASK_AGE};

/// The maximum delay of the first scan, and of the next one while a page is damaged. A node that restarts every day is
/// therefore verified too, and a repair by hand is noticed.
const SHORT_INTERVAL: Duration = Duration::from_secs(600);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed scan is retried. It doubles up to [`SHORT_INTERVAL`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time that the scan of one file of 1 GiB may take.
const FILE_TIMEOUT: Duration = Duration::from_secs(900);

/// The contents of `checksums.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    #[serde(flatten)]
    details: ChecksumDetails,
    /// The server's count of checksum failures, as far as it has been acted on.
    failure_count: i64,
    /// The number of times that the data directory was replaced. A scan of a replaced directory has no result.
    copies: u64,
}

pub(super) struct Integrity {
    file: PathBuf,
    record: watch::Sender<Record>,
    /// What the file contains. The lock orders the writes.
    stored: Mutex<Record>,
}

impl Integrity {
    pub(super) fn open(file: PathBuf) -> Result<Self, DatabaseError> {
        let record: Record = match std::fs::read(&file) {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_else(|error| {
                tracing::warn!(%error, file = %file.display(), "the file is damaged; the next scan replaces it");
                Record::default()
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Record::default(),
            Err(error) => return Err(DatabaseError::file("read", &file)(error)),
        };
        Ok(Self {
            file,
            record: watch::Sender::new(record.clone()),
            stored: Mutex::new(record),
        })
    }

    pub(super) fn details(&self) -> ChecksumDetails {
        self.record.borrow().details.clone()
    }

    /// Records the server's count of checksum failures. A crash resets that count.
    pub(super) fn record_failure_count(&self, count: i64) {
        self.record.send_modify(|record| {
            if count > record.failure_count && !record.details.damaged {
                tracing::error!("postgres has read a page that fails its checksum");
                record.details.damaged = true;
            }
            record.failure_count = count;
        });
    }

    /// Records that a copy of the primary has replaced the data directory, which also fulfils `request`.
    pub(super) fn record_replaced(&self, request: Option<String>) -> Result<(), DatabaseError> {
        self.record.send_modify(|record| {
            let details = ChecksumDetails {
                rebuilt: request.or(record.details.rebuilt.take()),
                ..ChecksumDetails::default()
            };
            *record = Record {
                details,
                failure_count: 0,
                copies: record.copies + 1,
            };
        });
        self.store()
    }

    pub(super) fn record_rebuild_failure(&self, error: &DatabaseError) {
        let failure = Some(error.to_string());
        self.record
            .send_modify(|record| record.details.rebuild_failure = failure);
    }

    /// Returns the ID of an operator's request to rebuild this node that has not been fulfilled.
    pub(super) fn pending_request(&self, state: &ClusterState, me: NodeId) -> Option<String> {
        let request = Some(state.setting_or_default(&DATABASE_REBUILD.of(me))).filter(|id| !id.is_empty());
        request.filter(|id| self.record.borrow().details.rebuilt.as_ref() != Some(id))
    }

    pub(super) fn needs_rebuild(&self, state: &ClusterState, me: NodeId) -> bool {
        let is_damaged = self.record.borrow().details.damaged;
        is_damaged || self.pending_request(state, me).is_some()
    }

    fn is_stored(&self) -> bool {
        self.stored
            .try_lock()
            .is_some_and(|stored| *stored == *self.record.borrow())
    }

    fn store(&self) -> Result<(), DatabaseError> {
        let mut stored = self.stored.lock();
        let record = self.record.borrow().clone();
        let write = || conclave_runtime::durable::write(&self.file, &serde_json::to_vec(&record)?, 0o644);
        write().map_err(DatabaseError::file("write", &self.file))?;
        *stored = record;
        Ok(())
    }
}

/// Starts the job that saves the integrity state when it changes, and scans the data directory every `interval`.
pub(super) fn start_verification(shared: Arc<Shared>, interval: Option<Duration>, tasks: &Tasks) {
    let job = Job::new("database verification")
        .first_delay(CHECK_INTERVAL)
        .every(CHECK_INTERVAL)
        .max_age(MAX_TASK_AGE)
        .handles_shutdown();
    let verification = Verification {
        // A restore or a repair by hand may have happened while the manager was stopped.
        retry_at: shared.integrity.details().damaged.then(Instant::now),
        shared,
        interval,
        shutdown: tasks.shutdown(),
        last_scan: Instant::now(),
        scanned_copy: None,
        backoff: Backoff::new(FIRST_RETRY_DELAY, SHORT_INTERVAL),
    };
    tasks.spawn_job(job, verification);
}

struct Verification {
    shared: Arc<Shared>,
    interval: Option<Duration>,
    shutdown: Shutdown,
    last_scan: Instant,
    /// The value of [`Record::copies`] at the last complete scan.
    scanned_copy: Option<u64>,
    /// The time at which a scan is repeated, regardless of the schedule.
    retry_at: Option<Instant>,
    /// The scan has its own backoff, because the rounds must keep saving the integrity state.
    backoff: Backoff,
}

impl Work for Verification {
    async fn round(&mut self) -> RoundResult {
        let scanned = self.scan_if_due().await;
        let integrity = &self.shared.integrity;
        if !integrity.is_stored() {
            allow_blocking(async { integrity.store() }).await?;
        }
        scanned
    }
}

impl Verification {
    async fn scan_if_due(&mut self) -> RoundResult {
        // Until the server has recovered, its files may contain pages that a crash has torn. A server that is not
        // running has its own cause in the status, so an earlier failure of the scan does not count meanwhile.
        let is_running = matches!(self.shared.observation.borrow().role, Role::Primary | Role::Standby);
        if !is_running {
            self.backoff.reset();
            return Ok(Round::Done);
        }
        let before = self.shared.integrity.record.borrow().clone();
        match self.retry_at {
            Some(retry_at) if Instant::now() < retry_at => return Ok(Round::NotDue),
            None if !self.is_scheduled(&before) => return Ok(Round::Done),
            _ => {}
        }
        if let Err(error) = scan(&self.shared, &before, &self.shutdown).await {
            self.retry_at = Some(Instant::now() + self.backoff.next_delay());
            return Err(error.into());
        }
        self.retry_at = None;
        self.backoff.reset();
        self.last_scan = Instant::now();
        self.scanned_copy = Some(before.copies);
        Ok(Round::Done)
    }

    /// Returns whether the schedule requires a scan now.
    fn is_scheduled(&self, record: &Record) -> bool {
        let short_interval = self.interval.unwrap_or(SHORT_INTERVAL).min(SHORT_INTERVAL);
        let delay = match self.interval {
            _ if record.details.damaged => Some(short_interval),
            Some(_) if self.scanned_copy != Some(record.copies) => Some(short_interval),
            interval => interval,
        };
        delay.is_some_and(|delay| self.last_scan.elapsed() >= delay)
    }
}

async fn scan(shared: &Shared, before: &Record, shutdown: &Shutdown) -> Result<(), DatabaseError> {
    let damage = find_damage(&shared.layout.data, shutdown).await?;
    shared.integrity.record.send_modify(|record| match &damage {
        _ if record.copies != before.copies => {}
        Some(DamagedPage { file, page }) => {
            tracing::error!(file = %file.display(), page, "a page of the database fails its checksum");
            record.details.damaged = true;
        }
        None if record.failure_count > before.failure_count => {}
        None => {
            record.details.damaged = false;
            record.details.verified_at = Some(clock::now());
        }
    });
    Ok(())
}

async fn find_damage(data: &Path, shutdown: &Shutdown) -> Result<Option<DamagedPage>, DatabaseError> {
    let files = allow_blocking(async { relation_files(data) }).await;
    for file in files.map_err(DatabaseError::file("list", data))? {
        let path = file.clone();
        let cancelled = shutdown.clone();
        let verifying = tokio::task::spawn_blocking(move || verify_file(&path, || cancelled.is_requested()));
        let joined = shutdown.run_until(progress::allow(FILE_TIMEOUT, verifying)).await;
        let joined = joined.ok_or(DatabaseError::Unexpected("the manager is stopping".into()))?;
        let result = joined.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        if let Some(damage) = result.map_err(DatabaseError::file("verify", &file))? {
            return Ok(Some(damage));
        }
    }
    Ok(None)
}
