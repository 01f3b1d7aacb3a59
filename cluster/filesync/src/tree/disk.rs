//! File system access below the root of the tree. Every path is resolved beneath the root, and symbolic links are never
//! followed.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use conclave_cluster_state::files::{FilePath, Modified};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, RawDir, RenameFlags, ResolveFlags, Stat, Timespec, Timestamps, mkdirat,
    openat2, renameat, renameat_with, statat, unlinkat, utimensat,
};
use rustix::io::Errno;

use crate::FileSyncError;

/// The staging directory for entries that are being written. It is in the root of the tree, on the same file system,
/// and its name is not a valid resource path.
const STAGING: &str = ".conclave-staging";
const BENEATH: ResolveFlags = ResolveFlags::BENEATH
    .union(ResolveFlags::NO_SYMLINKS)
    .union(ResolveFlags::NO_MAGICLINKS);

/// The type of a file system entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    File,
    Directory,
    Symlink,
    /// A pipe, socket or device.
    Other,
}

/// The metadata of a path. Two equal stamps describe the same unchanged file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) kind: EntryKind,
    pub(crate) device: u64,
    pub(crate) inode: u64,
    pub(crate) size: u64,
    /// The nine permission bits.
    pub(crate) mode: u32,
    pub(crate) modified: Modified,
}

impl Stamp {
    fn of(stat: &Stat) -> Self {
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => EntryKind::File,
            FileType::Directory => EntryKind::Directory,
            FileType::Symlink => EntryKind::Symlink,
            _ => EntryKind::Other,
        };
        Self {
            kind,
            device: stat.st_dev,
            inode: stat.st_ino,
            size: u64::try_from(stat.st_size).unwrap_or_default(),
            mode: stat.st_mode & 0o777,
            modified: Modified {
                seconds: stat.st_mtime,
                nanoseconds: u32::try_from(stat.st_mtime_nsec).unwrap_or_default(),
            },
        }
    }

    /// Returns whether both stamps describe the same file with the same content, judging by metadata only. The
    /// modification time of a directory is ignored.
    pub(crate) fn same_bytes(&self, other: &Self) -> bool {
        let same = (self.kind, self.device, self.inode) == (other.kind, other.device, other.inode);
        same && (self.kind == EntryKind::Directory || (self.size, self.modified) == (other.size, other.modified))
    }
}

/// A handle to the open tree.
pub(crate) struct Disk {
    path: PathBuf,
    root: OwnedFd,
    staging: OwnedFd,
    quarantine: PathBuf,
    next: AtomicU64,
}

/// The location of an entry: its open parent directory and its name.
pub(crate) struct Location {
    pub(crate) dir: OwnedFd,
    pub(crate) name: Vec<u8>,
}

fn os(bytes: &[u8]) -> &OsStr {
    OsStr::from_bytes(bytes)
}

impl Disk {
    /// Opens the tree and removes any staged entries left over from the previous run.
    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub(crate) fn open(path: &Path, quarantine: PathBuf) -> Result<Self, FileSyncError> {
        let staging = path.join(STAGING);
        match std::fs::remove_dir_all(&staging) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(FileSyncError::system("empty", &staging)(error));
            }
            _ => {}
        }
        for dir in [&staging, &quarantine] {
            std::fs::create_dir_all(dir).map_err(FileSyncError::system("create", dir))?;
        }
        let open = |path: &Path| {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let opened = rustix::fs::openat(CWD, path, flags, Mode::empty());
            opened.map_err(|error| FileSyncError::system("open", path)(error.into()))
        };
        Ok(Self {
            root: open(path)?,
            staging: open(&staging)?,
            path: path.to_owned(),
            quarantine,
            next: AtomicU64::new(0),
        })
    }

    pub(crate) fn system(&self, what: &'static str, path: &FilePath) -> impl FnOnce(io::Error) -> FileSyncError {
        FileSyncError::system(what, self.absolute_path(path))
    }

    pub(crate) fn absolute_path(&self, path: &FilePath) -> PathBuf {
        self.path.join(os(path.as_bytes()))
    }

    pub(crate) fn staging(&self) -> BorrowedFd<'_> {
        self.staging.as_fd()
    }

    pub(crate) fn new_name(&self) -> Vec<u8> {
        self.next.fetch_add(1, Ordering::Relaxed).to_string().into_bytes()
    }

    /// Opens a path beneath the root, or the root itself for `None`.
    pub(crate) fn open_at(&self, path: Option<&FilePath>, flags: OFlags) -> io::Result<OwnedFd> {
        let bytes = path.map_or(b".".as_slice(), |path| path.as_bytes());
        open_beneath(self.root.as_fd(), bytes, flags)
    }

    /// Resolves the location of a path. Fails if its parent does not exist or is not a directory.
    pub(crate) fn location(&self, path: &FilePath) -> io::Result<Location> {
        let dir = self.open_at(path.parent().as_ref(), OFlags::RDONLY | OFlags::DIRECTORY)?;
        let name = path.name().to_vec();
        Ok(Location { dir, name })
    }

    /// Returns the stamp of a path, or `None` if it does not exist.
    pub(crate) fn stamp(&self, path: &FilePath) -> io::Result<Option<Stamp>> {
        match self.location(path) {
            Ok(location) => stamp_at(location.dir.as_fd(), &location.name),
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens a file for reading.
    pub(crate) fn read(&self, path: &FilePath) -> io::Result<File> {
        self.open_at(Some(path), OFlags::RDONLY | OFlags::NONBLOCK)
            .map(File::from)
    }

    /// Makes a file's content durable, if the file still exists.
    pub(crate) fn sync_file(&self, path: &FilePath) -> io::Result<()> {
        match self.stamp(path)? {
            Some(stamp) if stamp.kind == EntryKind::File => match self.read(path) {
                Err(error) if is_not_found(&error) => Ok(()),
                other => other?.sync_data(),
            },
            _ => Ok(()),
        }
    }

    /// Makes all writes to the tree's file system durable.
    pub(crate) fn sync_all(&self) -> Result<(), FileSyncError> {
        rustix::fs::syncfs(&self.root).map_err(|error| FileSyncError::system("sync", &self.path)(error.into()))
    }

    pub(crate) fn read_link(&self, path: &FilePath) -> io::Result<Vec<u8>> {
        let location = self.location(path)?;
        let target = rustix::fs::readlinkat(&location.dir, os(&location.name), Vec::new())?;
        Ok(target.into_bytes())
    }

    /// Returns the names in a directory of the tree, excluding the manager's reserved names.
    pub(crate) fn names(&self, dir: Option<&FilePath>) -> io::Result<Vec<Vec<u8>>> {
        let dir = self.open_at(dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
        names(dir.as_fd())
    }

    /// Atomically moves the entry named `staged` from the staging directory to a location. Returns `true` if it
    /// replaced an entry, which is then in the staging directory under that name.
    pub(crate) fn put(&self, staged: &[u8], location: &Location) -> io::Result<bool> {
        let from = os(staged);
        let to = os(&location.name);
        // Another process may keep creating and removing the target, so the rename is retried.
        for _ in 0..16 {
            match renameat_with(&self.staging, from, &location.dir, to, RenameFlags::EXCHANGE) {
                Ok(()) => return Ok(true),
                Err(Errno::NOENT) => {}
                // Some file systems, such as network ones, cannot exchange entries. With the fallback, the path briefly
                // does not exist.
                Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => return self.put_non_atomically(staged, location),
                Err(error) => return Err(error.into()),
            }
            match renameat_with(&self.staging, from, &location.dir, to, RenameFlags::NOREPLACE) {
                Ok(()) => return Ok(false),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(io::Error::other("it is repeatedly being created and removed"))
    }

    fn put_non_atomically(&self, staged: &[u8], location: &Location) -> io::Result<bool> {
        let temp_name = self.new_name();
        let existed = match renameat(&location.dir, os(&location.name), &self.staging, os(&temp_name)) {
            Ok(()) => true,
            Err(Errno::NOENT) => false,
            Err(error) => return Err(error.into()),
        };
        renameat(&self.staging, os(staged), &location.dir, os(&location.name))?;
        if existed {
            renameat(&self.staging, os(&temp_name), &self.staging, os(staged))?;
        }
        Ok(existed)
    }

    /// Moves the entry at a location to the staging directory. Returns its name there, or `None` if it does not exist.
    pub(crate) fn move_to_staging(&self, location: &Location) -> io::Result<Option<Vec<u8>>> {
        let name = self.new_name();
        match renameat(&location.dir, os(&location.name), &self.staging, os(&name)) {
            Ok(()) => Ok(Some(name)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Moves an untracked entry to the quarantine directory, where an operator can inspect it.
    pub(crate) fn quarantine(&self, dir: BorrowedFd<'_>, name: &[u8], path: &FilePath) -> io::Result<PathBuf> {
        let flat: Vec<u8> = path
            .as_bytes()
            .iter()
            .map(|byte| if *byte == b'/' { b'%' } else { *byte })
            .collect();
        let tail = &flat[flat.len().saturating_sub(200)..];
        let number = rustix::fs::fstat(&self.staging)?.st_mtime_nsec as u64 ^ self.next.fetch_add(1, Ordering::Relaxed);
        let mut kept = format!("{number:x}-").into_bytes();
        kept.extend_from_slice(tail);
        let to = self.quarantine.join(os(&kept));
        match renameat(dir, os(name), CWD, &to) {
            Ok(()) => {}
            Err(Errno::XDEV) => {
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let source = rustix::fs::openat(dir, os(name), flags, Mode::empty())?;
                io::copy(&mut File::from(source), &mut File::create(&to)?)?;
                unlinkat(dir, os(name), AtFlags::empty())?;
            }
            Err(error) => return Err(error.into()),
        }
        tracing::warn!(
            %path, kept = %to.display(),
            "found an untracked entry in the resource directory; moved it to quarantine"
        );
        Ok(to)
    }
}

/// Opens a path beneath `dir`.
pub fn open_beneath(dir: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
    loop {
        match openat2(dir, os(path), flags | OFlags::CLOEXEC, Mode::empty(), BENEATH) {
            // A concurrent rename prevented the kernel from verifying the path, so the call is retried.
            Err(Errno::AGAIN) => {}
            other => return Ok(other?),
        }
    }
}

/// Returns whether an error means that the path does not exist, or cannot be resolved without following a link.
pub fn is_not_found(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    [Errno::NOENT, Errno::NOTDIR, Errno::LOOP]
        .iter()
        .any(|errno| code == Some(errno.raw_os_error()))
}

pub(crate) fn stamp_at(dir: BorrowedFd<'_>, name: &[u8]) -> io::Result<Option<Stamp>> {
    match statat(dir, os(name), AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(Stamp::of(&stat))),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn names(dir: BorrowedFd<'_>) -> io::Result<Vec<Vec<u8>>> {
    Ok(children(dir)?.into_iter().map(|(name, _)| name).collect())
}

/// Returns the names in a directory and, if the file system reports it, whether each is a directory. This needs no
/// `stat` call per entry.
pub(crate) fn children(dir: BorrowedFd<'_>) -> io::Result<Vec<(Vec<u8>, Option<bool>)>> {
    let reserved_prefix = conclave_cluster_state::files::RESERVED_PREFIX;
    let mut buffer = Vec::with_capacity(32 << 10);
    let mut entries = RawDir::new(dir, buffer.spare_capacity_mut());
    let mut children = Vec::new();
    while let Some(entry) = entries.next() {
        let entry = entry?;
        let name = entry.file_name().to_bytes().to_vec();
        if name != b"." && name != b".." && !name.starts_with(reserved_prefix) {
            let is_dir = match entry.file_type() {
                FileType::Unknown => None,
                known => Some(known == FileType::Directory),
            };
            children.push((name, is_dir));
        }
    }
    children.sort_unstable();
    Ok(children)
}

/// Sets the mode of an entry. It opens the entry first and changes the opened file, so it never follows a symbolic
/// link.
pub(crate) fn set_mode(dir: BorrowedFd<'_>, name: &[u8], mode: u32) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(dir, os(name), flags, Mode::empty())?;
    if FileType::from_raw_mode(rustix::fs::fstat(&opened)?.st_mode) == FileType::Symlink {
        return Ok(());
    }
    let fd_path = format!("/proc/self/fd/{}", opened.as_raw_fd());
    Ok(rustix::fs::chmod(fd_path, Mode::from_raw_mode(mode))?)
}

pub(crate) fn set_modified(dir: BorrowedFd<'_>, name: &[u8], modified: Modified) -> io::Result<()> {
    Ok(utimensat(dir, os(name), &times(modified), AtFlags::SYMLINK_NOFOLLOW)?)
}

pub fn times(modified: Modified) -> Timestamps {
    let time = Timespec {
        tv_sec: modified.seconds,
        tv_nsec: modified.nanoseconds.into(),
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

pub(crate) fn create_private_dir(dir: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    Ok(mkdirat(dir, os(name), Mode::from_raw_mode(0o700))?)
}

pub(crate) fn unlink(dir: BorrowedFd<'_>, name: &[u8], is_dir: bool) -> io::Result<()> {
    let flags = if is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
    match unlinkat(dir, os(name), flags) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
