//! How much room is left on the disk of the data folder.

use std::path::PathBuf;
use std::time::Duration;

use conclave_runtime::Tasks;
use tokio::sync::watch;

const LOOK_PERIOD: Duration = Duration::from_secs(10);

/// Of the disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Room {
    /// What accounts other than root's may still fill.
    pub(crate) free: u64,
    pub(crate) total: u64,
}

/// Looks every ten seconds. A disk that does not answer keeps this task alone waiting.
pub(crate) fn watch(folder: PathBuf, tasks: &Tasks) -> watch::Receiver<Option<Room>> {
    let (publish, room) = watch::channel(None);
    let shutdown = tasks.shutdown();
    tasks.spawn("disk space", async move {
        while !shutdown.is_requested() {
            let folder = folder.clone();
            let looking = tokio::task::spawn_blocking(move || look(&folder));
            let Some(found) = shutdown.run_until(looking).await else {
                return;
            };
            publish.send_replace(found.ok().flatten());
            shutdown.sleep(LOOK_PERIOD).await;
        }
    });
    room
}

fn look(folder: &std::path::Path) -> Option<Room> {
    let facts = nix::sys::statvfs::statvfs(folder).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(facts.fragment_size());
    Some(Room {
        free: bytes(facts.blocks_available()),
        total: bytes(facts.blocks()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_has_no_more_room_than_it_is_large() {
        let room = look(std::path::Path::new("/")).unwrap();
        assert!(room.total > 0 && room.free <= room.total, "{room:?}");
        assert_eq!(look(std::path::Path::new("/there/is/none")), None);
    }
}
