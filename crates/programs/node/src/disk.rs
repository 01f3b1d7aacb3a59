//! Monitors the free space on the disk that holds the data directory.

use std::path::PathBuf;
use std::time::Duration;

use conclave_runtime::Tasks;
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Free and total disk space, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Space available to accounts other than root.
    pub(crate) free: u64,
    pub(crate) total: u64,
}

/// Starts a task that measures the disk space every ten seconds. An unresponsive disk only blocks that task.
pub(crate) fn watch(dir: PathBuf, tasks: &Tasks) -> watch::Receiver<Option<DiskSpace>> {
    let (publish, space) = watch::channel(None);
    let shutdown = tasks.shutdown();
    tasks.spawn("disk space", async move {
        while !shutdown.is_requested() {
            let dir = dir.clone();
            let measurement = tokio::task::spawn_blocking(move || measure(&dir));
            let Some(found) = shutdown.run_until(measurement).await else {
                return;
            };
            publish.send_replace(found.ok().flatten());
            shutdown.sleep(POLL_INTERVAL).await;
        }
    });
    space
}

fn measure(dir: &std::path::Path) -> Option<DiskSpace> {
    let stats = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    Some(DiskSpace {
        free: bytes(stats.blocks_available()),
        total: bytes(stats.blocks()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_does_not_exceed_total() {
        let space = measure(std::path::Path::new("/")).unwrap();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert_eq!(measure(std::path::Path::new("/there/is/none")), None);
    }
}
