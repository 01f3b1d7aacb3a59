//! Monitors the disk that holds the data directory: whether it completes a sync, and its free space. It also keeps a
//! reserve for when the disk fills up.
//!
//! The reserve is a file. Deleting it gives Raft and PostgreSQL enough space to hand their roles to another node.

use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, WaitTimer};
use nix::errno::Errno;
use tokio::sync::watch;

/// The name of the periodic task.
pub(crate) const TASK: &str = "disk probe";
const HUNG_AFTER: FailureTimeout = FailureTimeout::from_secs(3);
const PROBE_FILE: &str = "disk-probe";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESERVE_FILE: &str = "reserve";
/// The size of four WAL segments.
const RESERVE_BYTES: u64 = 64 << 20;
/// Free space below which the reserve is deleted.
const RELEASE_BELOW_BYTES: u64 = 32 << 20;
/// Free space above which the reserve is created. It is high enough that the reserve never causes a shortage.
const CREATE_ABOVE_BYTES: u64 = 768 << 20;
/// Free space that a node needs to start.
const MIN_START_BYTES: u64 = 16 << 20;

/// Free and total disk space, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Space available to accounts other than root.
    pub(crate) free: u64,
    pub(crate) total: u64,
    /// Whether the disk is nearly full.
    pub(crate) is_low: bool,
}

impl DiskSpace {
    /// A disk is low below 2 % of its size, but at 192 MiB at least and 1 GiB at most. It stays low until half as much
    /// again is free, so that the cluster's roles do not move back and forth.
    fn new(free: u64, total: u64, was_low: bool) -> Self {
        let threshold = Self::threshold(total, was_low);
        Self {
            free,
            total,
            is_low: free < threshold,
        }
    }

    fn threshold(total: u64, was_low: bool) -> u64 {
        let threshold = (total / 50).clamp(192 << 20, 1 << 30);
        if was_low { threshold + threshold / 2 } else { threshold }
    }
}

/// Returns the free space with which the disk of `dir` is safely above the limit for a low disk.
pub(crate) fn comfortable_bytes(dir: &Path) -> io::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    Ok(DiskSpace::threshold(
        disk.blocks().saturating_mul(disk.fragment_size()),
        true,
    ))
}

#[derive(Debug, Clone, Default)]
struct Measurement {
    space: Option<DiskSpace>,
    /// The duration of the last sync, or its error.
    sync: Option<Result<Duration, Arc<io::Error>>>,
}

/// The running probe. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DiskProbe {
    last: watch::Receiver<Measurement>,
    wait: WaitTimer,
}

impl DiskProbe {
    /// Starts a task that measures the disk and manages the reserve. A hung disk blocks only that task.
    pub(crate) fn start(dir: PathBuf, tasks: &Tasks) -> Self {
        let (publish, last) = watch::channel(Measurement::default());
        let wait = WaitTimer::default();
        let prober = Prober {
            dir,
            timer: wait.clone(),
            publish,
        };
        tasks.spawn_job(Job::new(TASK).every(POLL_INTERVAL).quiet(), prober);
        Self { last, wait }
    }

    pub(crate) fn wait_timer(&self) -> WaitTimer {
        self.wait.clone()
    }

    pub(crate) fn space(&self) -> Option<DiskSpace> {
        self.last.borrow().space
    }

    pub(crate) fn sync_time(&self) -> Option<Duration> {
        self.last.borrow().sync.clone()?.ok()
    }

    /// Returns the time since the disk last completed a sync, if it counts as hung.
    pub(crate) fn hung_for(&self) -> Option<Duration> {
        Some(self.wait.current()).filter(|wait| *wait >= HUNG_AFTER.get())
    }

    /// Describes a disk that hangs or keeps failing.
    pub(crate) fn failure(&self) -> Option<String> {
        let seconds = self.hung_for()?.as_secs();
        Some(match &self.last.borrow().sync {
            Some(Err(error)) => format!("writes to the data disk have failed for {seconds} s: {error}"),
            _ => format!("a write to the data disk has not finished for {seconds} s"),
        })
    }
}

struct Prober {
    dir: PathBuf,
    timer: WaitTimer,
    publish: watch::Sender<Measurement>,
}

impl Work for Prober {
    async fn round(&mut self) -> RoundResult {
        let was_low = self.publish.borrow().space.is_some_and(|space| space.is_low);
        let dir = self.dir.clone();
        let timer = self.timer.clone();
        let measurement = tokio::task::spawn_blocking(move || measure(&dir, was_low, &timer)).await?;
        let sync = measurement.sync.clone();
        self.publish.send_replace(measurement);
        sync.ok_or("the disk was not synced")??;
        Ok(Round::Done)
    }
}

/// A disk that returns errors is as unusable as one that hangs, so its wait continues. A full disk has its own
/// handling.
fn measure(dir: &Path, was_low: bool, timer: &WaitTimer) -> Measurement {
    timer.set_waiting(true);
    let space = check(dir, was_low);
    let started = Instant::now();
    let sync = write_and_sync(&dir.join(PROBE_FILE));
    let is_full = |error: &io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    timer.set_waiting(
        sync.as_ref()
            .is_err_and(|error| !is_full(error) && !is_out_of_files(error)),
    );
    Measurement {
        space,
        sync: Some(sync.map(|()| started.elapsed()).map_err(Arc::new)),
    }
}

fn is_out_of_files(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error().map(Errno::from_raw),
        Some(Errno::EMFILE | Errno::ENFILE)
    )
}

/// Overwrites the same block each time, which needs no free space on most file systems.
fn write_and_sync(path: &Path) -> io::Result<()> {
    let file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    file.write_all_at(b"conclave\n", 0)?;
    file.sync_data()
}

/// Returns whether a full disk caused an error. The components wrap system errors in different ways, but all keep their
/// text.
pub(crate) fn is_out_of_space(error: &anyhow::Error) -> bool {
    format!("{error:#}").contains(&io::Error::from(Errno::ENOSPC).to_string())
}

/// Waits until the disk has enough space for the node to start, or cannot be measured.
pub(crate) async fn wait_for_space(dir: &Path) {
    let is_full = || check(dir, true).is_some_and(|space| space.free < MIN_START_BYTES);
    // The first check may delete the reserve.
    if is_full() && is_full() {
        tracing::error!(dir = %dir.display(), "the disk is full; the node starts again when you free some space");
    }
    while is_full() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Measures the disk, and then creates or deletes the reserve if that is due.
fn check(dir: &Path, was_low: bool) -> Option<DiskSpace> {
    let stats = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    let space = DiskSpace::new(bytes(stats.blocks_available()), bytes(stats.blocks()), was_low);
    if let Err(error) = update_reserve(&dir.join(RESERVE_FILE), space.free) {
        tracing::warn!(%error, "failed to update the disk space reserve");
    }
    Some(space)
}

fn update_reserve(path: &Path, free: u64) -> io::Result<()> {
    let exists = path.try_exists()?;
    if exists && free < RELEASE_BELOW_BYTES {
        tracing::warn!("the data disk is full; releasing the reserved space");
        std::fs::remove_file(path)?;
    } else if !exists && free > CREATE_ABOVE_BYTES {
        let file = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        nix::fcntl::posix_fallocate(file, 0, RESERVE_BYTES.cast_signed())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn disk_stays_low_until_it_has_clearly_recovered() {
        let is_low =
            |free_mib: u64, total_gib: u64, was_low| DiskSpace::new(free_mib << 20, total_gib << 30, was_low).is_low;
        assert!(is_low(190, 2, false) && !is_low(200, 2, false));
        assert!(is_low(200, 2, true) && !is_low(300, 2, true));
        assert!(is_low(1000, 500, false) && !is_low(1100, 500, false));
    }

    #[test]
    fn reserve_is_allocated_with_ample_space_and_released_when_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(RESERVE_FILE);
        let allocated_after = |free_mib: u64| {
            update_reserve(&path, free_mib << 20).unwrap();
            path.metadata().is_ok_and(|file| file.blocks() * 512 >= RESERVE_BYTES)
        };
        assert_eq!(
            [100, 1000, 100, 10, 100].map(allocated_after),
            [false, true, true, false, false]
        );
    }
}
