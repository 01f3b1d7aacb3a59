//! Bounds the files of this node that nothing else removes. All functions block.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, Result};
use conclave_config::Retention;
use conclave_runtime::durable::{self, Durability, FileOptions};
use conclave_runtime::process::DAMAGED_DIR;
use jiff::{SignedDuration, Timestamp};

const QUARANTINES: [&str; 2] = ["files/quarantine", "files/damaged"];
/// The data directories of the servers that set damaged files aside.
const SERVER_DIRS: [&str; 2] = ["rabbitmq/mnesia", "influxdb"];
/// The servers keep these open for appending. RabbitMQ rotates its own log.
const SERVER_LOGS: [&str; 2] = ["postgres/postgres.log", "influxdb.log"];
/// The end of a rotated log that is kept.
const MAX_KEPT_BYTES: u64 = 16 << 20;

/// Applies the retention settings. Without the current time, nothing expires by its age.
pub(crate) fn expire(data_dir: &Path, periods: &Retention, now: Option<Timestamp>) -> Result<()> {
    for log in SERVER_LOGS.iter().filter(|_| periods.server_log_size > 0) {
        let path = data_dir.join(log);
        let rotated = unless_missing(rotate(&path, u64::from(periods.server_log_size) << 20));
        rotated.with_context(|| format!("rotate {}", path.display()))?;
    }
    let Some(now) = now.filter(|_| periods.diagnostics_days > 0) else {
        return Ok(());
    };
    if keeps_lost_entries(data_dir).with_context(|| format!("list {}", data_dir.display()))? {
        return Ok(());
    }
    let cutoff = now - SignedDuration::from_hours(24 * i64::from(periods.diagnostics_days));
    for dir in QUARANTINES.map(|dir| data_dir.join(dir)) {
        let removed = unless_missing(remove_older(&dir, cutoff));
        removed.with_context(|| format!("clean up {}", dir.display()))?;
    }
    for dir in SERVER_DIRS.map(|dir| data_dir.join(dir).join(DAMAGED_DIR)) {
        let removed = unless_missing(remove_if_older(&dir, cutoff));
        removed.with_context(|| format!("clean up {}", dir.display()))?;
    }
    Ok(())
}

/// Returns whether the node keeps Raft entries that the cluster has lost. The quarantine then has the only copy of
/// acknowledged files.
fn keeps_lost_entries(data_dir: &Path) -> io::Result<bool> {
    for entry in data_dir.read_dir()? {
        if entry?.file_name().to_string_lossy().starts_with("raft.lost-") {
            return Ok(true);
        }
    }
    Ok(false)
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn remove_older(dir: &Path, cutoff: Timestamp) -> io::Result<()> {
    for entry in dir.read_dir()? {
        remove_if_older(&entry?.path(), cutoff)?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the configured retention has expired")]
fn remove_if_older(path: &Path, cutoff: Timestamp) -> io::Result<()> {
    // The move into quarantine has set this time, but not the time of the last modification.
    if path.symlink_metadata()?.ctime() < cutoff.as_second() {
        conclave_runtime::remove_tree(path)?;
    }
    Ok(())
}

/// Empties a log that exceeds `max_bytes`, and keeps its end in a file with the suffix `.old`.
fn rotate(path: &Path, max_bytes: u64) -> io::Result<()> {
    let mut options = File::options();
    // The server's account can replace the file with a link.
    options.read(true).write(true).custom_flags(nix::libc::O_NOFOLLOW);
    let mut log = options.open(path)?;
    let length = log.metadata()?.len();
    if length <= max_bytes {
        return Ok(());
    }
    let kept_bytes = max_bytes.min(MAX_KEPT_BYTES);
    let mut end = Vec::new();
    log.seek(SeekFrom::Start(length - kept_bytes))?;
    log.by_ref().take(2 * kept_bytes).read_to_end(&mut end)?;
    // Emptying the log first makes room on a full disk.
    log.set_len(0)?;
    let options = FileOptions::new(0o600, Durability::Unsynced);
    durable::write_with(&path.with_added_extension("old"), &end, options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_expire_only_when_that_is_configured() {
        let dir = tempfile::tempdir().unwrap();
        let quarantined = dir.path().join("files/quarantine/entry/file");
        let log = dir.path().join("influxdb.log");
        std::fs::create_dir_all(quarantined.parent().unwrap()).unwrap();
        std::fs::write(&quarantined, "kept").unwrap();
        let damaged = dir.path().join("influxdb/damaged");
        std::fs::create_dir_all(&damaged).unwrap();
        std::fs::write(&log, "x".repeat(3 << 20) + "end").unwrap();
        let in_days = |days: i64| Some(conclave_runtime::clock::now() + SignedDuration::from_hours(24 * days));

        expire(dir.path(), &Retention::default(), in_days(1000)).unwrap();
        assert!(quarantined.exists() && log.metadata().unwrap().len() > 3 << 20);

        let periods = Retention {
            diagnostics_days: 7,
            server_log_size: 1,
            ..Retention::default()
        };
        expire(dir.path(), &periods, in_days(6)).unwrap();
        let old = std::fs::read_to_string(dir.path().join("influxdb.log.old")).unwrap();
        assert!(old.len() == 1 << 20 && old.ends_with("end"));
        assert!(quarantined.exists() && log.metadata().unwrap().len() == 0);
        expire(dir.path(), &crate::paused(&periods), in_days(8)).unwrap();
        assert!(quarantined.exists(), "the nodes disagree");
        let lost_entries = dir.path().join("raft.lost-2-40");
        std::fs::create_dir(&lost_entries).unwrap();
        expire(dir.path(), &periods, in_days(8)).unwrap();
        assert!(quarantined.exists(), "the operator has not released the lost entries");
        std::fs::remove_dir(&lost_entries).unwrap();
        expire(dir.path(), &periods, in_days(8)).unwrap();
        assert!(!quarantined.exists() && !damaged.exists());
    }
}
