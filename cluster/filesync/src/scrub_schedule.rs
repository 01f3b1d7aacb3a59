//! Decides when the next automatic scrub is due. The time of the last one is stored, so restarts do not postpone it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};

use crate::FileSyncError;

const SCRUB_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The file that holds the time of the last automatic scrub. Its methods block.
#[derive(Clone)]
pub(crate) struct ScrubSchedule {
    file: PathBuf,
}

impl ScrubSchedule {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            file: dir.join("last-scrub"),
        }
    }

    /// Returns whether a scrub is due. The first call starts the interval. A time that is unreadable or in the future
    /// makes a scrub due, because it would otherwise postpone all of them.
    pub(crate) fn is_due(&self, now: Timestamp) -> Result<bool, FileSyncError> {
        let bytes = match std::fs::read(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return self.record(now).map(|()| false),
            result => result.map_err(FileSyncError::system("read", &self.file))?,
        };
        let Ok(last) = String::from_utf8_lossy(&bytes).parse::<Timestamp>() else {
            return Ok(true);
        };
        Ok(last > now || now.duration_since(last) >= SCRUB_INTERVAL)
    }

    pub(crate) fn record(&self, now: Timestamp) -> Result<(), FileSyncError> {
        let written = conclave_runtime::durable::write(&self.file, now.to_string().as_bytes(), 0o600);
        written.map_err(FileSyncError::system("write", &self.file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number)
    }

    #[test]
    fn a_manager_that_restarts_daily_scrubs_weekly() {
        let dir = tempfile::tempdir().unwrap();
        let mut scrubs = Vec::new();
        for number in 0..=21 {
            let schedule = ScrubSchedule::new(dir.path());
            if schedule.is_due(day(number)).unwrap() {
                schedule.record(day(number)).unwrap();
                scrubs.push(number);
            }
        }
        assert_eq!(scrubs, [7, 14, 21]);
    }

    #[test]
    fn a_future_or_damaged_time_makes_a_scrub_due() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = ScrubSchedule::new(dir.path());
        schedule.record(day(1000)).unwrap();
        assert!(schedule.is_due(day(1)).unwrap());
        std::fs::write(&schedule.file, b"\xff").unwrap();
        assert!(schedule.is_due(day(1)).unwrap());
    }
}
