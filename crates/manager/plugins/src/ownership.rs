//! Takes ownership of a directory from the account that wrote it. Afterwards, that account can read it but not change
//! it.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Uid, chownat, fchmod, fchown, fstat, openat, statat, unlinkat,
};

/// The user and group of this process.
#[derive(Clone, Copy)]
struct Owner {
    user: Uid,
    group: Gid,
}

/// Maximum directory depth. Each level uses a stack frame and two file descriptors.
const MAX_DEPTH: usize = 200;

/// Lets only a group enter a directory of this process, or everyone if there is no group.
pub(crate) fn share(dir: &Path, group: Option<u32>) -> std::io::Result<()> {
    std::os::unix::fs::chown(dir, None, group)?;
    let mode = if group.is_some() { 0o750 } else { 0o755 };
    Ok(rustix::fs::chmod(dir, Mode::from_raw_mode(mode))?)
}

/// Makes this process the owner and only writer of `dir` and everything below it. Only this process can then enter it,
/// until it is [shared](share). This function blocks.
///
/// The previous owner may still be modifying the tree. Every step therefore uses file descriptors, symlinks are not
/// followed, and hard links to files that this process already owns are left unchanged.
///
/// # Errors
/// Fails on a file system error, or if the directories are nested too deeply.
pub(crate) fn take_ownership(dir: &Path) -> std::io::Result<()> {
    let owner = Owner {
        user: rustix::process::geteuid(),
        group: rustix::process::getegid(),
    };
    let dir = openat(CWD, dir, DIR_OPEN_FLAGS, Mode::empty())?;
    take_dir_ownership(dir, owner, 0)
}

const DIR_OPEN_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);
const FILE_OPEN_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::NONBLOCK)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

fn take_dir_ownership(dir: OwnedFd, owner: Owner, depth: usize) -> std::io::Result<()> {
    if depth > MAX_DEPTH {
        return Err(std::io::Error::other("the plugin's directories are nested too deeply"));
    }
    // The directory changes owner first, so that the previous owner can no longer add entries.
    fchown(&dir, Some(owner.user), Some(owner.group))?;
    fchmod(&dir, Mode::from_raw_mode(if depth == 0 { 0o700 } else { 0o755 }))?;
    for entry in Dir::read_from(&dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let kind = match entry.file_type() {
            // Some file systems do not report the type in directory entries.
            FileType::Unknown => FileType::from_raw_mode(statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode),
            kind => kind,
        };
        match kind {
            FileType::Directory => {
                take_dir_ownership(openat(&dir, name, DIR_OPEN_FLAGS, Mode::empty())?, owner, depth + 1)?
            }
            FileType::RegularFile => take_file_ownership(openat(&dir, name, FILE_OPEN_FLAGS, Mode::empty())?, owner)?,
            FileType::Symlink => chownat(
                dir.as_fd(),
                name,
                Some(owner.user),
                Some(owner.group),
                AtFlags::SYMLINK_NOFOLLOW,
            )?,
            // Sockets, pipes and devices do not belong in an environment.
            _ => unlinkat(&dir, name, AtFlags::empty())?,
        }
    }
    Ok(())
}

fn take_file_ownership(file: OwnedFd, owner: Owner) -> std::io::Result<()> {
    let stat = fstat(&file)?;
    if stat.st_uid == owner.user.as_raw() && stat.st_nlink > 1 {
        return Ok(());
    }
    let is_executable = stat.st_mode & 0o111 != 0;
    fchown(&file, Some(owner.user), Some(owner.group))?;
    fchmod(&file, Mode::from_raw_mode(if is_executable { 0o755 } else { 0o644 }))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn take_ownership_leaves_others_read_only_access() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let outside = dir.path().join("outside");
        std::fs::create_dir_all(root.join("bin")).unwrap();
        let write = |path: &Path, mode: u32| {
            std::fs::write(path, "x").unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        write(&outside, 0o600);
        write(&root.join("bin/run"), 0o4777);
        write(&root.join("data"), 0o600);
        std::fs::hard_link(&outside, root.join("second-name")).unwrap();
        symlink(&outside, root.join("link")).unwrap();
        std::fs::set_permissions(root.join("bin"), std::fs::Permissions::from_mode(0o700)).unwrap();
        take_ownership(&root).unwrap();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(&root.join("bin")), 0o755);
        assert_eq!((mode(&root.join("bin/run")), mode(&root.join("data"))), (0o755, 0o644));
        assert_eq!(
            mode(&outside),
            0o600,
            "linked files outside the directory are unchanged"
        );
    }
}
