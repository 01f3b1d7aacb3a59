//! Finds the network shares that do not respond. Creating a Landlock rule for one would block until its server returns.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

/// An operation cannot write to a share that has failed its probe, so a short stall must not count.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The prefixes of the types of file systems that depend on a server or on another process.
const NETWORK_TYPES: [&str; 9] = ["nfs", "cifs", "smb", "fuse", "9p", "ceph", "lustre", "afs", "virtiofs"];

/// The mount points whose last probe has timed out and still has not returned.
static HUNG: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

fn hung() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    HUNG.lock()
}

/// Removes the paths that are mount points of shares that hang or fail.
pub(super) fn remove_unresponsive(paths: &mut Vec<PathBuf>) -> io::Result<()> {
    let table = std::fs::read("/proc/self/mounts")?;
    let shares = network_mounts(&String::from_utf8_lossy(&table));
    paths.retain(|path| !shares.contains(path) || responds(path));
    Ok(())
}

fn network_mounts(table: &str) -> BTreeSet<PathBuf> {
    let share = |line: &str| {
        let mut fields = line.split(' ').skip(1);
        let path = fields.next()?.replace("\\040", " ");
        let kind = fields.next()?;
        let is_network = NETWORK_TYPES.iter().any(|prefix| kind.starts_with(prefix));
        is_network.then(|| path.into())
    };
    table.lines().filter_map(share).collect()
}

fn responds(mount_point: &Path) -> bool {
    if hung().contains(mount_point) {
        return false;
    }
    let (sender, receiver) = mpsc::channel();
    let path = mount_point.to_owned();
    let probe = move || {
        let is_working = path.metadata().is_ok();
        let mut hung = hung();
        hung.remove(&path);
        // The caller may have timed out.
        let _unreceived = sender.send(is_working);
    };
    if std::thread::Builder::new().spawn(probe).is_err() {
        return false;
    }
    if let Ok(is_working) = receiver.recv_timeout(PROBE_TIMEOUT) {
        return is_working;
    }
    // The probe reports while it holds the lock, so it cannot finish unnoticed now.
    let mut hung = hung();
    receiver.try_recv().unwrap_or_else(|_| {
        tracing::warn!(share = %mount_point.display(), "a share is not responding; new operations cannot use it");
        hung.insert(mount_point.to_owned());
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shares_are_probed() {
        let table = "/dev/vda / ext4 rw 0 0\nfiler:/b /my\\040backups nfs4 rw 0 0\ns3fs /bucket fuse.s3fs rw 0 0\n";
        assert_eq!(network_mounts(table), ["/my backups".into(), "/bucket".into()].into());
    }
}
