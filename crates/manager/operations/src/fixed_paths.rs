//! Shows the directories of operations at Cloudify's paths, which are the same on every node.
//!
//! Plugins have these paths built in, and tools such as virtualenv store absolute paths in the files that they create.
//! The paths are bind mounts in a private mount namespace, so that several nodes can share a machine.

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::directories::make_directory;
use crate::reach::on_own_thread;

/// Shows the root of the [layout](crate::directories).
pub(crate) const WORK: &str = "/opt/mgmtworker/work";
/// Shows its subdirectory `resources`.
pub(crate) const RESOURCES: &str = "/opt/manager/resources";

#[derive(Debug, Clone)]
pub(crate) struct FixedPaths {
    root: PathBuf,
}

impl FixedPaths {
    /// Creates the empty mount points, if this process may create a mount namespace.
    ///
    /// # Errors
    /// When it may not, which is the case without `CAP_SYS_ADMIN`.
    pub(crate) fn prepare(root: &Path) -> io::Result<Self> {
        on_own_thread(new_namespace)?;
        for mount_point in [WORK, RESOURCES] {
            // The directories must be open to operations whatever the manager's umask is.
            let missing = Path::new(mount_point).ancestors().take_while(|path| !path.exists());
            for path in missing.collect::<Vec<_>>() {
                make_directory(path, 0o755)?;
            }
        }
        let paths = Self { root: root.to_owned() };
        paths.within(|| Ok(()))?;
        Ok(paths)
    }

    /// Runs `work` on a thread that has the mounts. Processes that it starts inherit them.
    pub(crate) fn within<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        on_own_thread(|| {
            new_namespace()?;
            for (source, target) in [(self.root.clone(), WORK), (self.root.join("resources"), RESOURCES)] {
                let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
                mount(Some(&source), target, None::<&str>, flags, None::<&str>)?;
            }
            work()
        })
    }
}

/// Gives the calling thread a mount namespace that receives the host's mounts and passes none back.
fn new_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let flags = MsFlags::MS_SLAVE | MsFlags::MS_REC;
    Ok(mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)?)
}
