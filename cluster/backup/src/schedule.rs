//! Creates base backups on a schedule, and reports the age of the newest.

use std::time::Duration;

use chrono::DateTime;
use conclave_runtime::{Tasks, clock, progress};
use conclave_status::details::BackupDetails;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::{ArchiveOptions, BackupError, Manifest, create, prune};

const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a standby checks whether it has become the primary.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(300);
const CLOCK_TOLERANCE_SECONDS: i64 = 300;

/// The schedule for automatic backups and the number of backups to keep.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    keep: usize,
}

impl Schedule {
    /// Parses a cron expression with five fields.
    ///
    /// # Errors
    /// Fails if the expression is invalid or never matches.
    pub fn new(expression: &str, keep: usize) -> Result<Self, BackupError> {
        let invalid = |reason: String| {
            BackupError::Other(format!(
                "backup.schedule: {expression:?} is not a valid cron expression, such as \"0 3 * * *\": {reason}"
            ))
        };
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed);
        let cron = parser
            .build()
            .parse(expression)
            .map_err(|error| invalid(error.to_string()))?;
        let schedule = Self { cron, keep };
        match schedule.next_after(Timestamp::UNIX_EPOCH) {
            Some(_) => Ok(schedule),
            None => Err(invalid("no date matches it".into())),
        }
    }

    fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let next = self
            .cron
            .find_next_occurrence(&DateTime::from_timestamp(time.as_second(), 0)?, false);
        Timestamp::from_second(next.ok()?.timestamp()).ok()
    }

    /// Returns whether a backup is due. The first backup is due immediately, and so is one whose scheduled time was
    /// missed, or whose predecessor is dated in the future.
    fn is_due(&self, newest: Option<Timestamp>, now: Timestamp) -> bool {
        let is_missed = |newest| self.next_after(newest).is_some_and(|next| next <= now);
        newest.is_none_or(|newest| is_missed(newest) || is_in_future(newest, now))
    }
}

/// The base backups, as the primary's node sees them.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackupStatus {
    pub(crate) details: BackupDetails,
    /// The oldest backup, if every backup in the repository is readable. Nothing before it needs to be kept.
    pub(crate) oldest: Option<Manifest>,
}

/// Returns whether a time can only have come from a clock that was ahead.
pub(crate) fn is_in_future(time: Timestamp, now: Timestamp) -> bool {
    time.duration_since(now).as_secs() > CLOCK_TOLERANCE_SECONDS
}

pub(crate) fn start(options: &ArchiveOptions, tasks: &Tasks) -> watch::Receiver<BackupStatus> {
    let (status, receiver) = watch::channel(BackupStatus::default());
    let (options, shutdown) = (options.clone(), tasks.shutdown());
    tasks.spawn_periodic("backup schedule", crate::MAX_UPLOAD_AGE, async move {
        shutdown.run_until(run(&options, &status)).await
    });
    receiver
}

async fn run(options: &ArchiveOptions, status: &watch::Sender<BackupStatus>) {
    let mut failed: Option<(Instant, String)> = None;
    loop {
        let system_id = options.consensus.state().borrow().database().system_id.clone();
        let Some(system_id) = system_id.filter(|_| options.database.serving_epoch().is_some()) else {
            failed = None;
            status.send_replace(BackupStatus::default());
            progress::record_success();
            tokio::time::sleep(STANDBY_POLL_INTERVAL).await;
            continue;
        };
        match progress::record(inspect(options, &system_id).await) {
            // The WAL archiver already reports an unreachable repository.
            Err(error) => tracing::debug!(%error, "failed to list the backups; retrying"),
            Ok((mut found, due)) => {
                failed = failed.filter(|_| due.is_some());
                found.details.error = failed.as_ref().map(|(_, error)| error.clone());
                status.send_replace(found);
                if let Some(schedule) =
                    due.filter(|_| failed.as_ref().is_none_or(|(at, _)| at.elapsed() >= RETRY_DELAY))
                {
                    let result = progress::allow(progress::LONG_ROUND, back_up(options, schedule)).await;
                    failed = result.err().map(|error| {
                        tracing::warn!(%error, "failed to create the scheduled backup; retrying in five minutes");
                        (
                            Instant::now(),
                            format!("failed to create the scheduled backup: {error}"),
                        )
                    });
                }
            }
        }
        tokio::time::sleep(options.interval.min(MAX_POLL_INTERVAL)).await;
    }
}

/// Returns the backup status, and the schedule if a backup is due.
async fn inspect<'o>(
    options: &'o ArchiveOptions,
    system_id: &str,
) -> Result<(BackupStatus, Option<&'o Schedule>), BackupError> {
    let contents = options.repository.base_backups(system_id).await?;
    let backups = contents.inventory.oldest_first();
    let (newest, schedule) = (backups.last(), options.schedule.as_ref());
    let from_future = backups
        .iter()
        .filter(|backup| is_in_future(backup.began_at, clock::now()));
    let began_at = newest.map(|backup| backup.began_at);
    let details = BackupDetails {
        count: Some(backups.len()),
        id: newest.map(|backup| backup.id.clone()),
        created_at: newest.map(|backup| backup.ended_at),
        verified_at: newest.and_then(|backup| Some(contents.verified.get(&backup.id)?.at)),
        next_at: schedule
            .zip(began_at)
            .and_then(|(schedule, at)| schedule.next_after(at)),
        from_future: from_future.map(|backup| backup.id.clone()).collect(),
        ..BackupDetails::default()
    };
    let oldest = backups
        .first()
        .copied()
        .filter(|_| contents.unusable.is_empty())
        .cloned();
    let status = BackupStatus { details, oldest };
    Ok((
        status,
        schedule.filter(|schedule| schedule.is_due(began_at, clock::now())),
    ))
}

async fn back_up(options: &ArchiveOptions, schedule: &Schedule) -> Result<(), BackupError> {
    let create_options = (options.create_options)()?;
    let manifest = create(&options.repository, &create_options).await?;
    tracing::info!(backup = manifest.id, "created the scheduled backup");
    prune(
        &options.repository,
        &manifest.system_id,
        &create_options.owner,
        schedule.keep,
    )
    .await
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_at_first_and_after_each_scheduled_time() {
        let nightly = Schedule::new("0 3 * * *", 7).unwrap();
        let is_due = |newest: Option<&str>, now: &str| {
            nightly.is_due(newest.map(|at| at.parse().unwrap()), now.parse().unwrap())
        };
        assert!(is_due(None, "2026-01-01T12:00:00Z"));
        assert!(!is_due(Some("2026-01-01T03:00:00Z"), "2026-01-02T02:59:59Z"));
        assert!(is_due(Some("2026-01-01T03:00:00Z"), "2026-01-02T03:00:00Z"));
        assert!(
            is_due(Some("2026-01-01T03:00:00Z"), "2026-01-09T01:00:00Z"),
            "after an outage"
        );
        assert!(
            is_due(Some("2026-01-31T03:00:00Z"), "2026-01-01T12:00:00Z"),
            "after a clock was ahead"
        );
        assert!(
            !is_due(Some("2026-01-01T12:00:02Z"), "2026-01-01T12:00:00Z"),
            "on a node that is slightly behind"
        );
    }

    #[test]
    fn an_invalid_schedule_is_rejected_by_its_key() {
        for expression in ["", "daily", "61 * * * *", "* * * * * *", "0 0 30 2 *"] {
            let error = Schedule::new(expression, 1).unwrap_err().to_string();
            assert!(error.starts_with("backup.schedule: "), "{error}");
        }
    }
}
