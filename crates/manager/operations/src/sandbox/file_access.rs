//! The file system sandbox. It uses Landlock to hide the manager's data directory, except for the directories of one
//! deployment.
//!
//! With Landlock, paths do not change, a script's background processes keep running, and setup takes a fraction of a
//! millisecond.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use conclave_runtime::account::Account;
use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    path_beneath_rules,
};
use rustix::thread::{CapabilitySet, capabilities};
use serde::{Deserialize, Serialize};

/// The manager's data directory, which contains the working directory of operations.
#[derive(Debug, Clone)]
pub struct HiddenDirectory {
    pub path: PathBuf,
    /// The paths inside it that all operations may read: interpreters and their files.
    pub readable: Vec<PathBuf>,
}

/// The paths that a process and its descendants may access, including everything below them. All other paths are
/// denied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileAccess {
    /// Paths with all the access that the account's permissions allow.
    #[serde(rename = "open")]
    pub(crate) writable: Vec<PathBuf>,
    /// Paths that may only be read and executed.
    pub(crate) readable: Vec<PathBuf>,
}

impl HiddenDirectory {
    /// Resolves the path, and checks that this machine can hide it from an account.
    pub(super) fn prepare(&mut self, account: &Account) -> io::Result<()> {
        self.path = self.path.canonicalize()?;
        let Some((user, group)) = account.ids() else {
            return Err(io::Error::other("operations run under the manager's account"));
        };
        for ancestor in self.path.ancestors().skip(1) {
            let dir = ancestor.metadata()?;
            let by_group = dir.gid() == group && dir.mode() & 0o020 != 0;
            let is_writable = dir.uid() == user || by_group || dir.mode() & 0o002 != 0;
            if is_writable {
                let text = format!(
                    "operations can write to {}, a parent of the data directory",
                    ancestor.display()
                );
                return Err(io::Error::other(text));
            }
        }
        let unsupported = |error| io::Error::other(format!("Landlock is not available ({error})"));
        let rules = self.allowed_access(&[])?.rules().map_err(unsupported)?;
        on_temporary_thread(|| rules.enforce()).map_err(unsupported)
    }

    /// Returns access to everything except this directory and its `aliases`, plus read access to its `readable` paths.
    pub(crate) fn allowed_access(&self, aliases: &[PathBuf]) -> io::Result<FileAccess> {
        let hidden: Vec<&PathBuf> = aliases.iter().chain([&self.path]).collect();
        let parents: BTreeSet<&Path> = hidden.iter().flat_map(|path| path.ancestors().skip(1)).collect();
        let is_hidden = |path: &Path| hidden.iter().any(|hidden| path.starts_with(hidden));
        let mut writable = Vec::new();
        for parent in parents.iter().filter(|parent| !is_hidden(parent)) {
            for entry in parent.read_dir()? {
                let entry = entry?;
                let path = entry.path();
                // Symlinks are skipped. Their targets are covered under their real paths, and a target may be the
                // hidden directory.
                if !is_hidden(&path) && !parents.contains(path.as_path()) && !entry.file_type()?.is_symlink() {
                    writable.push(path);
                }
            }
        }
        super::network_mounts::remove_unresponsive(&mut writable)?;
        Ok(FileAccess {
            writable,
            readable: self.readable.clone(),
        })
    }
}

/// A [`FileAccess`] as a Landlock ruleset. Creating it opens every path, so the rules apply to the files that had those
/// paths at that time.
pub(crate) struct LandlockRules(RulesetCreated);

/// Returns the access rights that the sandbox restricts. Listing directories is excluded, so that `ls /` still works.
fn handled_access() -> BitFlags<AccessFs> {
    AccessFs::from_all(ABI::V2) & !AccessFs::ReadDir
}

impl FileAccess {
    pub(crate) fn rules(&self) -> io::Result<LandlockRules> {
        let build = || {
            Ruleset::default()
                .set_compatibility(CompatLevel::HardRequirement)
                .handle_access(handled_access())?
                .set_compatibility(CompatLevel::BestEffort)
                .handle_access(AccessFs::Truncate)?
                .create()?
                .add_rules(path_beneath_rules(
                    &self.writable,
                    handled_access() | AccessFs::Truncate,
                ))?
                .add_rules(path_beneath_rules(
                    &self.readable,
                    AccessFs::ReadFile | AccessFs::Execute,
                ))
        };
        // With this capability, the kernel accepts the rules without disabling `sudo` in scripts.
        let is_privileged = capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN);
        build()
            .map(|rules| LandlockRules(rules.no_new_privs(!is_privileged)))
            .map_err(io::Error::other)
    }
}

impl LandlockRules {
    /// Returns these rules with one more writable directory. The addition also affects `self`, which shares the
    /// ruleset.
    pub(crate) fn with_writable(&self, directory: Option<&Path>) -> io::Result<Self> {
        let rules = self
            .0
            .try_clone()?
            .add_rules(path_beneath_rules(directory, handled_access() | AccessFs::Truncate));
        rules.map(Self).map_err(io::Error::other)
    }

    /// Applies the rules to the calling thread, and to the processes that it starts.
    pub(super) fn enforce(self) -> io::Result<()> {
        self.0.restrict_self().map(drop).map_err(io::Error::other)
    }
}

/// Runs `work` on a temporary thread, so that it can drop privileges without affecting the caller.
pub(crate) fn on_temporary_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work)?;
        let panicked = |_| io::Error::other("the thread that starts processes has panicked");
        thread.join().map_err(panicked)?
    })
}
