//! Finds and kills all processes of a tenant on this node, including the services that its scripts have left.
//!
//! Neither the account nor its cgroup identifies them. The operator may give one account to several tenants, and the
//! nodes of a local cluster share all accounts. The mount namespace does, because it has a mount point that is named
//! after the node's directory and the tenant.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conclave_runtime::process::{self, Process};
use nix::sys::signal::Signal;

use crate::directories::TEMPORARY_DIR;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The properties by which a tenant's processes are recognized.
pub(super) struct TenantProcesses<'a> {
    pub(super) tenant: &'a str,
    /// The real path of the mount point that marks the tenant's namespaces.
    pub(super) marker: Option<PathBuf>,
    /// The user ID of an account that was created for this tenant alone. It identifies the processes without a marker:
    /// those of release 0.6, and those on a machine without mount namespaces.
    pub(super) dedicated_user: Option<u32>,
}

impl TenantProcesses<'_> {
    /// Kills the processes until none is left, because one may start another meanwhile. This function blocks.
    pub(super) fn kill_all(&self) -> io::Result<()> {
        let started = Instant::now();
        loop {
            let found = process::find(|process| self.includes(process));
            let Some(first) = found.first() else { return Ok(()) };
            if started.elapsed() > KILL_TIMEOUT {
                let message = format!(
                    "process {} of the deleted tenant {} does not exit",
                    first.pid, self.tenant
                );
                return Err(io::Error::other(message));
            }
            for process in &found {
                process.signal(Signal::SIGKILL);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn includes(&self, process: &Process) -> bool {
        // A process that has exited has no files.
        let read = |file: &str| {
            let content = std::fs::read(format!("/proc/{}/{file}", process.pid)).unwrap_or_default();
            String::from_utf8_lossy(&content).into_owned()
        };
        self.matches(real_user(&read("status")), &mount_points(&read("mountinfo")))
    }

    fn matches(&self, user: Option<u32>, mount_points: &[PathBuf]) -> bool {
        if self.marker.as_ref().is_some_and(|marker| mount_points.contains(marker)) {
            return true;
        }
        let marker_suffix = Path::new(TEMPORARY_DIR).join(self.tenant);
        let is_of_another_node = mount_points.iter().any(|path| path.ends_with(&marker_suffix));
        user.is_some() && user == self.dedicated_user && !is_of_another_node
    }
}

fn real_user(status: &str) -> Option<u32> {
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_whitespace().next()?.parse().ok()
}

fn mount_points(mountinfo: &str) -> Vec<PathBuf> {
    let escaped = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    escaped.map(|path| path.replace("\\040", " ").into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processes_of_other_tenants_and_nodes_are_spared() {
        let red = TenantProcesses {
            tenant: "red",
            marker: Some("/node 1/temporary/red".into()),
            dedicated_user: Some(30_001),
        };
        let mounted = |path: &str| mount_points(&format!("36 35 98:0 /a {path} rw - ext4 /dev/vda rw\n"));
        assert!(red.matches(Some(0), &mounted("/node\\0401/temporary/red")));
        assert!(red.matches(real_user("Name:\tsleep\nUid:\t30001\t0\t0\t0\n"), &mounted("/")));
        assert!(!red.matches(Some(30_001), &mounted("/node2/temporary/red")));
        assert!(!red.matches(Some(30_002), &mounted("/node\\0401/temporary/blue")));

        let with_shared_account = TenantProcesses {
            dedicated_user: None,
            ..red
        };
        assert!(!with_shared_account.matches(Some(30_001), &mounted("/")));
        assert!(!with_shared_account.matches(None, &[]));
    }
}
