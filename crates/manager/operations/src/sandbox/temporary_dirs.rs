//! Gives each tenant its own copy of the directories that every account may write to, and its own IPC objects.
//!
//! The copies are below the root of the [layout](crate::directories), so they count towards the tenant's disk limit.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use conclave_runtime::durable::{self, Durability, FileOptions};
use conclave_runtime::remove_tree;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde::{Deserialize, Serialize};

use super::file_access::on_temporary_thread;
use super::mounts::{bind, new_namespace};
use crate::directories::{TEMPORARY_DIR, create_dir_with_mode, ignore_not_found, subdirectories};

/// The world-writable directories that the operating system empties when it boots.
const VOLATILE_DIRS: [&str; 4] = ["tmp", "dev/shm", "run/lock", "run/screen"];
/// The world-writable directories whose files survive a reboot.
const PERSISTENT_DIRS: [&str; 2] = ["var/tmp", "var/crash"];
const MESSAGE_QUEUES: &str = "/dev/mqueue";
const BOOT_ID_FILE: &str = ".boot_id";

/// The settings for the tenants' temporary directories.
#[derive(Debug, Clone)]
pub struct TemporaryDirOptions {
    /// The root of the [`crate::Directories`].
    pub root: PathBuf,
    /// The paths that operations need, such as interpreters. If one is inside a temporary directory of the machine,
    /// tenants still see the top-level entry that contains it. The same applies to `root`.
    pub required_paths: Vec<PathBuf>,
}

/// The temporary directories of all tenants.
#[derive(Debug)]
pub(super) struct TemporaryDirs {
    parent: PathBuf,
    replacements: Vec<Replacement>,
}

/// A directory of the machine that each tenant's copy covers.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Replacement {
    /// The copy's path below the tenant's directory.
    name: PathBuf,
    /// The machine's directory, without symlinks.
    target: PathBuf,
    /// The entries of the machine's directory that stay visible.
    kept_entries: BTreeSet<PathBuf>,
}

/// The temporary directories of one tenant.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct TemporaryMounts {
    tenant_dir: PathBuf,
    replacements: Vec<Replacement>,
}

impl TemporaryDirs {
    /// Checks that this process may create the namespaces, and finds the machine's world-writable directories.
    pub(super) fn detect(options: &TemporaryDirOptions) -> io::Result<Self> {
        on_temporary_thread(|| new_namespace().and_then(|()| enter_ipc_namespace()))?;
        let mut required_paths = options.required_paths.clone();
        required_paths.push(options.root.clone());
        let mut replacements: Vec<Replacement> = Vec::new();
        for name in VOLATILE_DIRS.into_iter().chain(PERSISTENT_DIRS) {
            let path = Path::new("/").join(name);
            let Some(target) = ignore_not_found(path.canonicalize())? else {
                continue;
            };
            let is_world_writable = target.metadata()?.mode() & 0o002 != 0;
            let is_alias = replacements.iter().any(|earlier| earlier.target == target);
            if is_world_writable && !is_alias {
                replacements.push(Replacement {
                    name: name.into(),
                    kept_entries: top_level_entries(&[&path, &target], &required_paths),
                    target,
                });
            }
        }
        let parent = options.root.join(TEMPORARY_DIR);
        Ok(Self { parent, replacements })
    }

    pub(super) fn of_tenant(&self, tenant: &str) -> TemporaryMounts {
        TemporaryMounts {
            tenant_dir: self.parent.join(tenant),
            replacements: self.replacements.clone(),
        }
    }

    /// Deletes the volatile directories if the machine has booted since the last call. Their lock files and PID files
    /// would otherwise refer to processes that no longer exist.
    #[expect(clippy::disallowed_methods, reason = "the directories are temporary")]
    pub(super) fn clear_after_reboot(&self) -> io::Result<()> {
        let boot_id = std::fs::read("/proc/sys/kernel/random/boot_id")?;
        let file = self.parent.join(BOOT_ID_FILE);
        let recorded = ignore_not_found(std::fs::read(&file))?;
        if recorded.as_ref() == Some(&boot_id) {
            return Ok(());
        }
        create_dir_with_mode(&self.parent, 0o700)?;
        // The ID is recorded first, because a later attempt would delete the files of running processes.
        durable::write_with(&file, &boot_id, FileOptions::new(0o600, Durability::Unsynced))?;
        for tenant in subdirectories(&self.parent)? {
            for name in VOLATILE_DIRS {
                remove_tree(&self.parent.join(&tenant).join(name))?;
            }
        }
        Ok(())
    }
}

impl TemporaryMounts {
    /// Returns the mount point that only the namespaces of this tenant on this node have.
    pub(super) fn marker(&self) -> &Path {
        &self.tenant_dir
    }

    /// Mounts the tenant's directories. The calling thread must have its own mount namespace.
    pub(super) fn enter(&self) -> io::Result<()> {
        enter_ipc_namespace()?;
        if let Some(parent) = self.tenant_dir.parent() {
            ensure_dir(parent, 0o700)?;
        }
        ensure_dir(&self.tenant_dir, 0o700)?;
        bind(self.marker(), self.marker())?;
        for replacement in &self.replacements {
            let copy = self.tenant_dir.join(&replacement.name);
            // Root owns the copy, so the sticky bit keeps the tenant from replacing a mount point in it.
            ensure_dir(&copy, 0o1777)?;
            for entry in &replacement.kept_entries {
                keep_visible(&replacement.target.join(entry), &copy.join(entry))?;
            }
            bind(&copy, &replacement.target)?;
        }
        Ok(())
    }
}

/// Writes nothing if the directory is in order, so that a process can start while the disk is read-only or stalled.
fn ensure_dir(path: &Path, mode: u32) -> io::Result<()> {
    match ignore_not_found(path.metadata())? {
        Some(metadata) if metadata.mode() & 0o7777 == mode => Ok(()),
        _ => create_dir_with_mode(path, mode),
    }
}

/// Separates System V objects and POSIX message queues. They then end with the last process that can use them.
fn enter_ipc_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWIPC)?;
    if Path::new(MESSAGE_QUEUES).is_dir() {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("mqueue"), MESSAGE_QUEUES, Some("mqueue"), flags, None::<&str>)?;
    }
    Ok(())
}

/// Mounts a file or directory of the machine, if it exists, inside a tenant's copy.
fn keep_visible(source: &Path, mount_point: &Path) -> io::Result<()> {
    let Some(metadata) = ignore_not_found(source.metadata())? else {
        return Ok(());
    };
    if !mount_point.exists() {
        create_mount_point(mount_point, metadata.is_dir())?;
    }
    // The tenant may have created a symlink with this name before the operator configured the path.
    if mount_point.symlink_metadata()?.uid() != rustix::process::geteuid().as_raw() {
        let message = format!("the tenant owns the mount point {}: delete it", mount_point.display());
        return Err(io::Error::other(message));
    }
    bind(source, mount_point)
}

fn create_mount_point(path: &Path, is_dir: bool) -> io::Result<()> {
    let created = match is_dir {
        true => std::fs::create_dir(path),
        false => File::create_new(path).map(drop),
    };
    match created {
        // Another launcher was faster.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Returns the names of a directory's entries that contain one of `paths`. `aliases` are the paths of the directory.
fn top_level_entries(aliases: &[&Path], paths: &[PathBuf]) -> BTreeSet<PathBuf> {
    let resolved = paths.iter().filter_map(|path| path.canonicalize().ok());
    let mut entries = BTreeSet::new();
    for path in paths.iter().cloned().chain(resolved) {
        let relative = aliases.iter().find_map(|alias| path.strip_prefix(alias).ok());
        let entry = relative.and_then(|relative| relative.iter().next());
        entries.extend(entry.filter(|entry| *entry != "..").map(PathBuf::from));
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entries_with_required_paths_stay_visible() {
        let paths = [
            "/scratch/lab/data",
            "/alias/ca.pem",
            "/scratch",
            "/scratch/../etc",
            "/scratched/a",
        ];
        let entries = top_level_entries(&[Path::new("/scratch"), Path::new("/alias")], &paths.map(PathBuf::from));
        assert_eq!(entries, ["ca.pem", "lab"].map(PathBuf::from).into());
    }

    #[test]
    fn a_reboot_clears_tmp_and_a_restart_clears_nothing() {
        let root = tempfile::tempdir().unwrap();
        let dirs = TemporaryDirs {
            parent: root.path().to_owned(),
            replacements: Vec::new(),
        };
        dirs.clear_after_reboot().unwrap();
        let [volatile, persistent] = ["red/tmp/a", "red/var/tmp/a"].map(|path| root.path().join(path));
        for path in [&volatile, &persistent] {
            std::fs::create_dir_all(path).unwrap();
        }
        dirs.clear_after_reboot().unwrap();
        assert!(volatile.exists());

        std::fs::write(root.path().join(BOOT_ID_FILE), "an earlier boot").unwrap();
        dirs.clear_after_reboot().unwrap();
        assert!(!volatile.exists() && persistent.exists());
    }
}
