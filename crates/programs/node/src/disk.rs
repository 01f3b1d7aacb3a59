//! Monitors the disk that holds the data directory: whether it creates a file and completes a sync, and its free space
//! and inodes. It also keeps a reserve for when the disk fills up.
//!
//! The reserve is one large file and many empty ones. Deleting them lets Raft and PostgreSQL hand their roles to
//! another node.

use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_consensus::ConsensusError;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Inodes, Tasks, WaitTimer};
use nix::errno::Errno;
use tokio::sync::watch;

/// The name of the periodic task.
pub(crate) const TASK: &str = "disk probe";
const HUNG_AFTER: FailureTimeout = FailureTimeout::from_secs(3);
const PROBE_FILE: &str = "disk-probe";
const NEW_PROBE_FILE: &str = "disk-probe.new";
const STARTUP_PROBE_FILE: &str = "disk-probe.startup";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESERVE_FILE: &str = "reserve";
/// The size of four of the largest WAL segments.
const RESERVE_BYTES: u64 = 64 << 20;
/// Free space below which the reserve is deleted.
const RELEASE_BELOW_BYTES: u64 = 32 << 20;
/// Free space above which the reserve is created. It is high enough that the reserve never causes a shortage.
const CREATE_ABOVE_BYTES: u64 = 768 << 20;
/// Free space that a node needs to start.
const MIN_START_BYTES: u64 = 16 << 20;
/// Free space that the file store needs to store the largest pack.
const MIN_FILE_BYTES: u64 = conclave_runtime::RESERVE_BYTES + (18 << 20);
const INODE_RESERVE_DIR: &str = "inode-reserve";
const RESERVE_INODES: u64 = 128;
/// The number of free inodes that a node needs to start. Below it, the reserved inodes are released.
const MIN_INODES: u64 = 32;

/// Free and total disk space, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Space available to accounts other than root.
    pub(crate) free: u64,
    pub(crate) total: u64,
    /// Whether the disk is nearly full.
    is_low: bool,
    pub(crate) inodes: Option<Inodes>,
    has_few_inodes: bool,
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
            inodes: None,
            has_few_inodes: false,
        }
    }

    fn threshold(total: u64, was_low: bool) -> u64 {
        let threshold = (total / 50).clamp(192 << 20, 1 << 30);
        if was_low { threshold + threshold / 2 } else { threshold }
    }
}

/// Returns whether a disk is nearly out of inodes. Like a lack of space, that lasts until half as much again is free.
pub(crate) fn has_few_inodes(inodes: Inodes, had_few: bool) -> bool {
    let factor = if had_few { 3 } else { 2 };
    inodes.free < inodes.reserved() * factor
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

    /// Returns whether the last probe failed for lack of space, inodes or quota.
    pub(crate) fn is_full(&self) -> bool {
        matches!(&self.last.borrow().sync, Some(Err(error)) if is_full(error))
    }

    /// Returns whether operations and uploads may no longer create files.
    pub(crate) fn is_out_of_inodes(&self) -> bool {
        let inodes = self.space().and_then(|space| space.inodes);
        inodes.is_some_and(|inodes| inodes.available() == 0)
    }

    /// Describes a disk that is full or nearly full.
    pub(crate) fn shortage(&self) -> Option<String> {
        let space = self.space()?;
        if space.is_low {
            return Some(format!("only {} MB are free on the data disk", space.free >> 20));
        }
        if let Some(Inodes { free, total }) = space.inodes.filter(|_| space.has_few_inodes) {
            return Some(format!("only {free} of {total} inodes are free on the data disk"));
        }
        let error = self.last.borrow().sync.clone()?.err()?;
        is_full(&error).then(|| format!("failed to create a file on the data disk: {error}"))
    }

    /// Describes a disk that accepts no more files. A small disk reaches this point before the node gives up its roles.
    pub(crate) fn file_shortage(&self) -> Option<String> {
        let free = self.space()?.free;
        (free < MIN_FILE_BYTES).then(|| format!("only {} MB are free on the data disk", free >> 20))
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
        let previous = self.publish.borrow().space;
        let dir = self.dir.clone();
        let timer = self.timer.clone();
        let measurement = tokio::task::spawn_blocking(move || measure(&dir, previous, &timer)).await?;
        let sync = measurement.sync.clone();
        self.publish.send_replace(measurement);
        sync.ok_or("the disk was not synced")??;
        Ok(Round::Done)
    }
}

/// A disk that returns errors is as unusable as one that hangs, so its wait continues. A full disk has its own
/// handling.
fn measure(dir: &Path, previous: Option<DiskSpace>, timer: &WaitTimer) -> Measurement {
    timer.set_waiting(true);
    let space = check(dir, previous);
    let started = Instant::now();
    let sync = write_and_sync(&dir.join(PROBE_FILE)).and_then(|()| create_and_remove(&dir.join(NEW_PROBE_FILE)));
    timer.set_waiting(
        sync.as_ref()
            .is_err_and(|error| !is_full(error) && !is_out_of_files(error)),
    );
    Measurement {
        space,
        sync: Some(sync.map(|()| started.elapsed()).map_err(Arc::new)),
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn is_out_of_files(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error().map(Errno::from_raw),
        Some(Errno::EMFILE | Errno::ENFILE)
    )
}

/// Overwrites the same block each time, which needs no free space on most file systems.
fn write_and_sync(path: &Path) -> io::Result<()> {
    let file = open_private(path)?;
    file.write_all_at(b"conclave\n", 0)?;
    file.sync_data()
}

/// Allocates an inode and a block. The file is not synced, because that would commit the journal every second.
fn create_and_remove(path: &Path) -> io::Result<()> {
    let written = open_private(path)?.write_all_at(b"conclave\n", 0);
    std::fs::remove_file(path)?;
    written
}

fn open_private(path: &Path) -> io::Result<std::fs::File> {
    std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// Decides whether a failed start is due to a full disk. openraft and the management worker report their errors only as
/// text, so the disk is also measured.
pub(crate) struct StartupSpaceCheck {
    /// The data directory, and Raft's directory, which may be on another disk.
    dirs: [PathBuf; 2],
    /// Whether a disk was full before the start. The probe may release the reserve before the error is examined.
    was_full: bool,
}

impl StartupSpaceCheck {
    pub(crate) fn before_start(data_dir: &Path) -> Self {
        let dirs = [data_dir.to_owned(), data_dir.join("raft")];
        let was_full = dirs.iter().any(|dir| lacks_space_to_start(dir));
        Self { dirs, was_full }
    }

    pub(crate) fn is_out_of_space(&self, error: &anyhow::Error) -> bool {
        if self.was_full || error.chain().any(reports_full_disk) {
            return true;
        }
        self.dirs
            .iter()
            .any(|dir| lacks_space_to_start(dir) || rejects_new_file(dir))
    }
}

fn reports_full_disk(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(ConsensusError::Storage { kind: Some(kind), .. }) = error.downcast_ref::<ConsensusError>() {
        return is_full(&io::Error::from(*kind));
    }
    let Some(error) = error.downcast_ref::<io::Error>() else {
        return false;
    };
    // The chain of sources skips the error that an `io::Error` wraps.
    match error.get_ref() {
        Some(wrapped) => is_full(error) || reports_full_disk(wrapped),
        None => is_full(error),
    }
}

/// Measures the disk without changing the reserve. It returns `false` if the disk cannot be measured.
fn lacks_space_to_start(dir: &Path) -> bool {
    let Ok(stats) = nix::sys::statvfs::statvfs(dir) else {
        return false;
    };
    let free = stats.blocks_available().saturating_mul(stats.fragment_size());
    let inodes = Inodes::of(dir).ok().flatten();
    is_too_full_to_start(free, inodes)
}

fn is_too_full_to_start(free: u64, inodes: Option<Inodes>) -> bool {
    free < MIN_START_BYTES || inodes.is_some_and(|inodes| inodes.free < MIN_INODES)
}

/// Detects a full disk that reports free space, such as Btrfs without room for metadata.
fn rejects_new_file(dir: &Path) -> bool {
    create_and_remove(&dir.join(STARTUP_PROBE_FILE)).is_err_and(|error| is_full(&error))
}

/// Waits until the disk has enough space for the node to start, or cannot be measured.
pub(crate) async fn wait_for_space(dir: &Path) {
    let is_full = || check(dir, None).is_some_and(|space| is_too_full_to_start(space.free, space.inodes));
    // The first check may delete the reserve.
    if is_full() && is_full() {
        tracing::error!(dir = %dir.display(), "the disk is full; the node starts again when you free space or inodes");
    }
    while is_full() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Measures the disk, and then creates or deletes the reserve if that is due.
fn check(dir: &Path, previous: Option<DiskSpace>) -> Option<DiskSpace> {
    let stats = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    let was_low = previous.is_some_and(|space| space.is_low);
    let mut space = DiskSpace::new(bytes(stats.blocks_available()), bytes(stats.blocks()), was_low);
    if let Err(error) = update_reserve(&dir.join(RESERVE_FILE), space.free) {
        tracing::warn!(%error, "failed to update the disk space reserve");
    }
    space.inodes = Inodes::of(dir).ok()?;
    if let Some(inodes) = space.inodes {
        let had_few = previous.is_some_and(|space| space.has_few_inodes);
        space.has_few_inodes = has_few_inodes(inodes, had_few);
        // A disk without free blocks has no room for the reserve's directory.
        if (!space.is_low || space.has_few_inodes)
            && let Err(error) = update_inode_reserve(&dir.join(INODE_RESERVE_DIR), inodes)
        {
            tracing::warn!(%error, "failed to update the inode reserve");
        }
    }
    Some(space)
}

#[expect(clippy::disallowed_methods, reason = "the reserve has only empty files")]
fn update_inode_reserve(dir: &Path, inodes: Inodes) -> io::Result<()> {
    let file = |number: u64| dir.join(number.to_string());
    let has_ample_inodes = inodes.free > inodes.reserved() * 3 + RESERVE_INODES * 2;
    if inodes.free < MIN_INODES && dir.try_exists()? {
        tracing::warn!("the data disk is out of inodes; releasing the reserved inodes");
        std::fs::remove_dir_all(dir)?;
    } else if has_ample_inodes && !file(RESERVE_INODES).try_exists()? {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        for number in 1..=RESERVE_INODES {
            open_private(&file(number))?;
        }
    }
    Ok(())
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

    use conclave_filesync::FileSyncError;

    use super::*;

    #[test]
    fn failed_start_is_out_of_space_by_error_type_or_measurement_but_not_by_text() {
        let dir = tempfile::tempdir().unwrap();
        let mut space_check = StartupSpaceCheck::before_start(dir.path());
        let no_space = || io::Error::from(Errno::ENOSPC);
        let raft_error = ConsensusError::Storage {
            what: "open the raft storage",
            kind: Some(io::ErrorKind::StorageFull),
            reason: String::new(),
        };
        for error in [
            anyhow::Error::new(no_space()).context("prepare a directory"),
            anyhow::Error::new(io::Error::other(no_space())),
            anyhow::Error::new(FileSyncError::system("create", "files")(no_space())),
            anyhow::Error::new(raft_error),
        ] {
            assert!(space_check.is_out_of_space(&error), "{error:#}");
        }
        let text_only = anyhow::Error::msg(no_space().to_string());
        assert!(!space_check.is_out_of_space(&text_only));
        space_check.was_full = true;
        assert!(space_check.is_out_of_space(&text_only));
    }

    #[test]
    fn inodes_have_a_threshold_and_a_reserve_like_bytes() {
        let inodes = |free| Inodes { free, total: 20_000 };
        assert!(has_few_inodes(inodes(1900), false) && !has_few_inodes(inodes(2100), false));
        assert!(has_few_inodes(inodes(2100), true) && !has_few_inodes(inodes(3100), true));
        let dir = tempfile::tempdir().unwrap();
        let reserve = dir.path().join(INODE_RESERVE_DIR);
        let reserved_after = |free| {
            update_inode_reserve(&reserve, inodes(free)).unwrap();
            reserve.read_dir().map_or(0, Iterator::count)
        };
        assert_eq!([500, 9000, 500, 0, 500].map(reserved_after), [0, 128, 128, 0, 0]);
    }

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
