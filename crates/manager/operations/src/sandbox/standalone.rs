//! Sandboxes for commands that run third-party code outside a manager, such as the build of a plugin.

use std::io;
use std::path::PathBuf;

use conclave_runtime::account::Account;

use super::Sandbox;
use super::file_access::{FileAccess, HiddenDirectory, on_temporary_thread};
use super::mounts::Mounts;

impl Sandbox {
    /// Returns a sandbox that only switches to an account. This program must call [`crate::run_as_command`].
    pub fn for_account(account: &Account) -> Self {
        Self {
            launcher: "/proc/self/exe".into(),
            ids: account.ids(),
            file_access: None,
            mounts: Mounts::default(),
            cgroups: Vec::new(),
            process_memory: None,
            processes: None,
        }
    }

    /// Makes everything except `writable` read-only, and hides a directory and `also_hidden`. This function blocks.
    ///
    /// # Errors
    /// Fails if the kernel lacks Landlock. The sandbox is then unchanged.
    pub fn restrict_files(
        &mut self,
        writable: Vec<PathBuf>,
        hidden: &HiddenDirectory,
        also_hidden: &[PathBuf],
    ) -> io::Result<()> {
        let visible = hidden.allowed_access(also_hidden)?;
        let file_access = FileAccess {
            writable,
            readable: [visible.writable, visible.readable].concat(),
        };
        let rules = file_access.rules()?;
        on_temporary_thread(|| rules.enforce())?;
        self.file_access = Some(file_access);
        Ok(())
    }
}
