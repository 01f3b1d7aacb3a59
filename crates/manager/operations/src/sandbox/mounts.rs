//! The private mount namespace of a sandbox.
//!
//! It shows the directories of operations at Cloudify's paths, which are the same on every node. Plugins have these
//! paths built in, and tools such as virtualenv store absolute paths in the files that they create. It also has a
//! `/proc` that shows only the account's own processes, and the tenant's
//! [temporary directories](super::temporary_dirs).

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde::{Deserialize, Serialize};

use super::file_access::on_temporary_thread;
use super::temporary_dirs::TemporaryMounts;
use crate::directories::create_dir_with_mode;

/// The mount point for the root of the [layout](crate::directories).
pub(crate) const WORK: &str = "/opt/mgmtworker/work";
/// The mount point for the layout's subdirectory `resources`.
pub(crate) const RESOURCES: &str = "/opt/manager/resources";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Mounts {
    /// The root of the layout.
    pub(super) fixed_paths: Option<PathBuf>,
    pub(super) hide_processes: bool,
    #[serde(default)]
    pub(super) temporary_dirs: Option<TemporaryMounts>,
}

/// Creates the empty mount points if this process may create a mount namespace, and returns their real paths.
pub(super) fn prepare_fixed_paths() -> io::Result<Vec<PathBuf>> {
    on_temporary_thread(new_namespace)?;
    let prepare = |mount_point: &str| {
        // Operations must be able to enter the directories regardless of the manager's umask.
        let missing = Path::new(mount_point).ancestors().take_while(|path| !path.exists());
        for path in missing.collect::<Vec<_>>() {
            create_dir_with_mode(path, 0o755)?;
        }
        Path::new(mount_point).canonicalize()
    };
    [WORK, RESOURCES].into_iter().map(prepare).collect()
}

pub(super) fn can_hide_processes() -> io::Result<()> {
    on_temporary_thread(|| new_namespace().and_then(|()| hide_processes()))
}

impl Mounts {
    /// Gives the calling thread these mounts. Processes that it starts inherit them.
    pub(super) fn enter(&self) -> io::Result<()> {
        if self.fixed_paths.is_some() || self.hide_processes || self.temporary_dirs.is_some() {
            new_namespace()?;
        }
        if let Some(root) = &self.fixed_paths {
            bind(root, Path::new(WORK))?;
            bind(&root.join("resources"), Path::new(RESOURCES))?;
        }
        if let Some(temporary_dirs) = &self.temporary_dirs {
            temporary_dirs.enter()?;
        }
        if self.hide_processes { hide_processes() } else { Ok(()) }
    }
}

/// Shows `source`, with the mounts below it, at `target`.
pub(super) fn bind(source: &Path, target: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    let mounted = mount(Some(source), target, None::<&str>, flags, None::<&str>);
    mounted.map_err(|error| io::Error::other(format!("cannot mount {}: {error}", target.display())))
}

/// Mounts a `/proc` that hides the processes of other accounts. Kernels that would apply the option to every `/proc` on
/// the machine reject the name `invisible`.
fn hide_processes() -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    Ok(mount(
        Some("proc"),
        "/proc",
        Some("proc"),
        flags,
        Some("hidepid=invisible"),
    )?)
}

/// Gives the calling thread a mount namespace that receives the host's mounts and passes none back.
pub(super) fn new_namespace() -> io::Result<()> {
    let explain = |error| io::Error::other(format!("a mount namespace needs root with CAP_SYS_ADMIN ({error})"));
    unshare(CloneFlags::CLONE_NEWNS).map_err(explain)?;
    let flags = MsFlags::MS_SLAVE | MsFlags::MS_REC;
    Ok(mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)?)
}
