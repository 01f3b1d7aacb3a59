//! The one routine that replaces a file, a directory or a symbolic link atomically.
//!
//! A file system may store a rename long before the contents that were written just before it. After a power cut, the
//! name then refers to empty files. `cargo xtask tidy` therefore rejects other uses of `rename`. All functions block.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Whether a replacement must survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The contents reach the disk before the name does, and the name before the function returns.
    Synced,
    /// The replacement is atomic only for running processes. Use it for a file that is written again at every start, or
    /// whose reader tolerates a damaged one.
    Unsynced,
}

/// The properties of a new file.
#[derive(Debug, Clone, Copy)]
pub struct FileOptions {
    /// The permissions. The umask does not apply.
    pub mode: u32,
    /// The user and the group. The default is this process's own.
    pub owner: Option<(u32, u32)>,
    pub durability: Durability,
}

impl FileOptions {
    pub const fn new(mode: u32, durability: Durability) -> Self {
        Self {
            mode,
            owner: None,
            durability,
        }
    }
}

/// Replaces a file, so that it has either its old or its new content, also after a power cut.
///
/// # Errors
/// Fails if the directory is missing or a file system operation fails.
pub fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    write_with(path, content, FileOptions::new(mode, Durability::Synced))
}

/// Like [`write`], with more options.
///
/// # Errors
/// The same as [`write`].
pub fn write_with(path: &Path, content: &[u8], options: FileOptions) -> io::Result<()> {
    let mut staged = tempfile::Builder::new().prefix(".new-").tempfile_in(parent(path))?;
    staged.as_file_mut().write_all(content)?;
    let file = staged.as_file();
    if let Some((user, group)) = options.owner {
        std::os::unix::fs::fchown(file, Some(user), Some(group))?;
    }
    file.set_permissions(Permissions::from_mode(options.mode))?;
    if options.durability == Durability::Synced {
        file.sync_all()?;
    }
    rename(staged.path(), path, options.durability)?;
    staged.disable_cleanup(true);
    Ok(())
}

/// Gives a complete file, directory or symbolic link its final name. The target of a link must be on the same file
/// system, and is synced too.
///
/// # Errors
/// Fails if a file system operation fails.
pub fn publish(staged: &Path, path: &Path, durability: Durability) -> io::Result<()> {
    if durability == Durability::Synced {
        if staged.symlink_metadata()?.is_file() {
            File::open(staged)?.sync_all()?;
        } else {
            // One call is much faster than one for each of thousands of files.
            rustix::fs::syncfs(File::open(parent(staged))?)?;
        }
    }
    rename(staged, path, durability)
}

fn rename(staged: &Path, path: &Path, durability: Durability) -> io::Result<()> {
    std::fs::rename(staged, path)?;
    match durability {
        Durability::Synced => File::open(parent(path))?.sync_all(),
        Durability::Unsynced => Ok(()),
    }
}

fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_replaces_a_read_only_file_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, b"old", 0o400).unwrap();
        write(&path, b"new", 0o664).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o664);

        let occupied = dir.path().join("directory");
        std::fs::create_dir(&occupied).unwrap();
        write(&occupied, b"", 0o600).unwrap_err();
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}
