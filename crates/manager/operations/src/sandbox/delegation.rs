//! Takes over this process's group in a cgroup hierarchy of version 2, by systemd's rules for delegation.
//!
//! A group with processes cannot limit its children, so the manager and its servers run in a leaf of the unit's group.
//! systemd 254 and newer start them there. Older versions start every manager in the unit's group itself, so the
//! unit's `ExecStopPost` disables its controllers. That works only if no child has controllers for further children.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The leaf that `DelegateSubgroup` names in the unit.
const SYSTEMD_LEAF: &str = "manager";
/// The leaf into which the manager moves if it was not started in one.
pub(super) const OWN_LEAF: &str = "conclave-manager";
/// A process can fork while the others are being moved.
const MOVE_ATTEMPTS: usize = 10;

/// A group whose children this process may manage.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DelegatedGroup {
    pub(super) path: PathBuf,
    /// Whether the tenants' groups may share a parent of their own.
    pub(super) allows_nesting: bool,
}

/// Returns whether only a systemd unit with `Delegate=yes` can limit tenants on this machine.
pub fn cgroups_need_delegation() -> bool {
    let is_version_2 = Path::new(super::cgroups::MOUNT_POINT)
        .join("cgroup.controllers")
        .exists();
    is_version_2 && Path::new("/run/systemd/system").exists()
}

impl DelegatedGroup {
    /// Returns the group whose leaf is `own`, if that is one of the manager's leaves.
    pub(super) fn above_leaf(own: &Path) -> Option<Self> {
        let leaf = own.file_name()?;
        let allows_nesting = leaf == SYSTEMD_LEAF;
        let path = own.parent()?.to_owned();
        (allows_nesting || leaf == OWN_LEAF).then_some(Self { path, allows_nesting })
    }

    /// Returns the delegated group of a process whose group is `own`. It first moves its processes into a leaf.
    pub(super) fn take_over(own: &Path) -> io::Result<Self> {
        if let Some(group) = Self::above_leaf(own) {
            return Ok(group);
        }
        if cgroups_need_delegation() {
            check_delegated(own)?;
        }
        // Only the machine's root group lacks this file, and it may have both processes and children.
        let is_machine_root = own.join("cgroup.controllers").exists() && !own.join("cgroup.type").exists();
        if !is_machine_root {
            let failed = |error| io::Error::other(format!("cannot create a cgroup in {}: {error}", own.display()));
            move_into_leaf(own).map_err(failed)?;
        }
        Ok(Self {
            path: own.to_owned(),
            allows_nesting: is_machine_root,
        })
    }
}

fn check_delegated(group: &Path) -> io::Result<()> {
    let unit = group.file_name().unwrap_or_default().to_string_lossy();
    let arguments = ["show", "--property=Delegate", "--value", "--", &unit];
    let output = Command::new("systemctl").args(arguments).output()?;
    if output.stdout.trim_ascii() == b"yes" {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "systemd has not delegated the cgroup {unit}: run the manager in a unit with `Delegate=yes`"
    )))
}

fn move_into_leaf(group: &Path) -> io::Result<()> {
    let leaf = group.join(OWN_LEAF);
    std::fs::create_dir_all(&leaf)?;
    for _ in 0..MOVE_ATTEMPTS {
        let processes = std::fs::read_to_string(group.join("cgroup.procs"))?;
        if processes.is_empty() {
            return Ok(());
        }
        for pid in processes.lines() {
            match std::fs::write(leaf.join("cgroup.procs"), pid) {
                Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {}
                moved => moved?,
            }
        }
    }
    Err(io::Error::other("its processes could not be moved"))
}
