//! Monitors the free space on the disk that holds the data directory, and keeps a reserve for when it fills up.
//!
//! The reserve is a file. Deleting it gives Raft and PostgreSQL enough space to hand their roles to another node.

use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_runtime::Tasks;
use tokio::sync::watch;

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
        let threshold = (total / 50).clamp(192 << 20, 1 << 30);
        let threshold = if was_low { threshold + threshold / 2 } else { threshold };
        Self {
            free,
            total,
            is_low: free < threshold,
        }
    }
}

/// Starts a task that measures the disk space and manages the reserve. An unresponsive disk only blocks that task.
pub(crate) fn watch(dir: PathBuf, tasks: &Tasks) -> watch::Receiver<Option<DiskSpace>> {
    let (publish, space) = watch::channel(None::<DiskSpace>);
    let shutdown = tasks.shutdown();
    tasks.spawn_critical("disk space", async move {
        while !shutdown.is_requested() {
            let (dir, was_low) = (dir.clone(), publish.borrow().is_some_and(|space| space.is_low));
            let measurement = tokio::task::spawn_blocking(move || check(&dir, was_low));
            let Some(found) = shutdown.run_until(measurement).await else {
                return;
            };
            publish.send_replace(found.ok().flatten());
            shutdown.sleep(POLL_INTERVAL).await;
        }
    });
    space
}

/// Returns whether a full disk caused an error. The components wrap system errors in different ways, but all keep their
/// text.
pub(crate) fn is_out_of_space(error: &anyhow::Error) -> bool {
    format!("{error:#}").contains(&io::Error::from(nix::errno::Errno::ENOSPC).to_string())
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
