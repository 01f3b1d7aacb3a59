//! Tracks which paths of a large working copy may differ from its baseline, so that a scan reads only those.
//!
//! This uses inotify directly. The kernel queues an event before the system call that caused it returns, so an empty
//! queue proves that nothing has changed. `notify` delivers events from another thread and cannot prove that.
//!
//! A directory's watch reports a write only under the name that was opened. That name may be a hard link to another
//! file, and may be gone before a scan sees it. Each file therefore has its own watch too, as long as watches are
//! available. Without them, every name that disappears unseen causes a full scan.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::LazyLock;

use conclave_cluster_state::files::FilePath;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::tree::child_path;

/// Limits the inotify instances of this process. By default, all of a user's processes share 128.
static INSTANCES: Semaphore = Semaphore::const_new(16);
/// Limits the watches of single files to an eighth of the user's watches. Each keeps an inode in the kernel's memory.
static FILE_WATCHES: LazyLock<Semaphore> = LazyLock::new(|| {
    let text = std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").unwrap_or_default();
    let user_limit: usize = text.trim().parse().unwrap_or(0);
    Semaphore::new((user_limit / 8).min(MAX_FILE_WATCHES))
});
const MAX_FILE_WATCHES: usize = 65_536;
/// A process that keeps writing must not keep a scan reading its events.
const MAX_EVENTS: usize = 100_000;

const FILE_CHANGES: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::CLOSE_WRITE);
const DIRECTORY_CHANGES: WatchFlags = FILE_CHANGES
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE);

/// The object of a watch descriptor. A moved one keeps its old path until a scan finds it again.
#[derive(Clone)]
pub(super) enum Watched {
    /// A replicated directory, or the working copy itself for `None`.
    Directory(Option<FilePath>),
    ExcludedDirectory,
    /// A file with its only path, or with `None` if scans have found it under several.
    File(Option<FilePath>),
}

/// How much of a path a scan must read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Suspicion {
    /// The entry differed at the last scan, and no event has named it since.
    Uncommitted,
    /// An event has named the entry.
    Modified,
    /// The name was created, deleted or renamed, so everything below it is unknown too.
    Replaced,
}

/// The state of the watches of single files.
struct FileWatches {
    paths: BTreeSet<FilePath>,
    permits: SemaphorePermit<'static>,
}

pub(super) struct ChangeWatch {
    inotify: OwnedFd,
    watched: HashMap<i32, Watched>,
    /// Present while every file has a watch.
    files: Option<FileWatches>,
    /// Every other path equalled the baseline before the queued events, unless `needs_full_scan` is set.
    pub(super) suspects: BTreeMap<FilePath, Suspicion>,
    pub(super) needs_full_scan: bool,
    /// The paths that had several names when a scan last saw them.
    pub(super) hard_links: HashSet<FilePath>,
    /// The names that were created or written since the last scan, and before it. A scan can race with the replacement
    /// of a name, so only the events after that scan show that it saw the written file.
    written: [HashSet<FilePath>; 2],
    _instance: SemaphorePermit<'static>,
}

struct Event {
    descriptor: i32,
    flags: ReadFlags,
    cookie: u32,
    name: Option<Vec<u8>>,
}

impl ChangeWatch {
    /// Returns `None` if no inotify instance is available. The caller then scans everything every time.
    pub(super) fn new(entries: usize) -> Option<Self> {
        let fits = entries <= FILE_WATCHES.available_permits();
        let files = FileWatches {
            paths: BTreeSet::new(),
            permits: FILE_WATCHES.try_acquire_many(0).ok()?,
        };
        Some(Self {
            _instance: INSTANCES.try_acquire().ok()?,
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?,
            watched: HashMap::new(),
            files: fits.then_some(files),
            suspects: BTreeMap::new(),
            needs_full_scan: true,
            hard_links: HashSet::new(),
            written: Default::default(),
        })
    }

    /// Adds a directory, before it is listed. Returns `None` if the user has no watches left.
    pub(super) fn with(mut self, directory: &OwnedFd, watched: Watched) -> Option<Self> {
        let path = format!("/proc/self/fd/{}", directory.as_raw_fd());
        let descriptor = inotify::add_watch(&self.inotify, path, DIRECTORY_CHANGES).ok()?;
        self.watched.insert(descriptor, watched);
        Some(self)
    }

    /// Adds a file of an open directory. Returns whether the watch is new, and the file's stamp must be read again.
    pub(super) fn add_file(&mut self, parent: &OwnedFd, path: &FilePath) -> bool {
        let Some(files) = &mut self.files else { return false };
        if !files.paths.insert(path.clone()) {
            return false;
        }
        let Ok(permit) = FILE_WATCHES.try_acquire() else {
            self.remove_file_watches();
            return false;
        };
        let mut location = format!("/proc/self/fd/{}/", parent.as_raw_fd()).into_bytes();
        location.extend(path.name());
        // The name may have become a watched directory, which must keep its events.
        let flags = FILE_CHANGES | WatchFlags::DONT_FOLLOW | WatchFlags::MASK_ADD;
        match inotify::add_watch(&self.inotify, location, flags) {
            Ok(descriptor) => {
                let is_only_name = match self.watched.get(&descriptor) {
                    Some(Watched::File(Some(known))) => known == path || !files.paths.contains(known),
                    other => other.is_none(),
                };
                let watched = Watched::File(is_only_name.then(|| path.clone()));
                if self.watched.insert(descriptor, watched).is_none() {
                    files.permits.merge(permit);
                }
            }
            Err(Errno::NOENT) => {}
            Err(_) => self.remove_file_watches(),
        }
        true
    }

    /// Continues with the watches of directories alone.
    pub(super) fn remove_file_watches(&mut self) {
        self.files = None;
        self.needs_full_scan = true;
        self.watched.retain(|descriptor, watched| {
            // The removal fails for a deleted file, whose last event is still queued.
            !matches!(watched, Watched::File(_)) || inotify::remove_watch(&self.inotify, *descriptor).is_err()
        });
    }

    pub(super) fn suspect(&mut self, path: FilePath, suspicion: Suspicion) {
        let known = self.suspects.entry(path).or_insert(suspicion);
        *known = suspicion.max(*known);
    }

    pub(super) fn has_file_watches(&self) -> bool {
        self.files.is_some()
    }

    /// Returns whether a process may have written to another file through this name, without any other event.
    pub(super) fn may_hide_write(&self, path: &FilePath) -> bool {
        !self.has_file_watches() && self.written.iter().any(|paths| paths.contains(path))
    }

    /// Replaces the suspects with the differences that a scan has found.
    pub(super) fn finish_scan(&mut self, differences: impl Iterator<Item = FilePath>) {
        self.suspects = differences.map(|path| (path, Suspicion::Uncommitted)).collect();
        self.written[1] = std::mem::take(&mut self.written[0]);
    }

    /// Empties the queue. Returns `None` if events were lost.
    pub(super) fn read_events(mut self, is_excluded: fn(&[u8]) -> bool) -> Option<Self> {
        // These are the cookies of the written names that were renamed to an unknown place.
        let mut moves = HashSet::new();
        for event in self.queued_events()? {
            match (self.watched.get(&event.descriptor).cloned(), &event.name) {
                (None, _) => {}
                (Some(watched), _) if event.flags.contains(ReadFlags::IGNORED) => {
                    self.watched.remove(&event.descriptor);
                    if let (Watched::File(_), Some(files)) = (watched, &mut self.files) {
                        drop(files.permits.split(1));
                    }
                }
                (Some(Watched::File(Some(path)) | Watched::Directory(Some(path))), None) => {
                    self.suspect(path, Suspicion::Modified)
                }
                (Some(Watched::Directory(None)), None) => {}
                (Some(Watched::Directory(None)), Some(name)) if is_excluded(name) => {
                    let is_new = event.flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
                    let may_be_link = is_new || !self.hard_links.is_empty();
                    self.needs_full_scan |= may_be_link && !self.has_file_watches();
                }
                (Some(Watched::Directory(parent)), Some(name)) => match child_path(parent.as_ref(), name) {
                    Ok(path) => self.note_entry(path, &event, &mut moves),
                    Err(_) => self.needs_full_scan = true,
                },
                (Some(Watched::ExcludedDirectory | Watched::File(_)), _) => self.needs_full_scan = true,
            }
        }
        self.needs_full_scan |= !moves.is_empty();
        Some(self)
    }

    fn queued_events(&self) -> Option<Vec<Event>> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut events = Vec::new();
        while events.len() < MAX_EVENTS {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Some(events),
                read => read.ok()?,
            };
            if event
                .events()
                .intersects(ReadFlags::QUEUE_OVERFLOW | ReadFlags::UNMOUNT)
            {
                return None;
            }
            events.push(Event {
                descriptor: event.wd(),
                flags: event.events(),
                cookie: event.cookie(),
                name: event.file_name().map(|name| name.to_bytes().to_vec()),
            });
        }
        None
    }

    fn note_entry(&mut self, path: FilePath, event: &Event, moves: &mut HashSet<u32>) {
        if !self.has_file_watches() {
            self.follow_written_name(&path, event, moves);
        }
        let replacements = ReadFlags::CREATE | ReadFlags::DELETE | ReadFlags::MOVED_FROM | ReadFlags::MOVED_TO;
        if !event.flags.intersects(replacements) {
            return self.suspect(path, Suspicion::Modified);
        }
        if let Some(files) = &mut self.files {
            let (first, end) = path.descendant_range();
            files.paths.extract_if(first..end, |_| true).for_each(drop);
            files.paths.remove(&path);
        }
        // The directory has a new modification time.
        if let Some(parent) = path.parent() {
            self.suspect(parent, Suspicion::Modified);
        }
        self.suspect(path, Suspicion::Replaced);
    }

    /// Requests a full scan unless a scan can still see whether a written name is a hard link.
    fn follow_written_name(&mut self, path: &FilePath, event: &Event, moves: &mut HashSet<u32>) {
        let was_written = self.may_hide_write(path);
        if event.flags.contains(ReadFlags::ISDIR) {
            // A new directory has no watch yet, so a link can come and go there without any event.
            self.needs_full_scan |= event
                .flags
                .intersects(ReadFlags::CREATE | ReadFlags::MOVED_FROM | ReadFlags::MOVED_TO);
        } else if event.flags.contains(ReadFlags::MOVED_FROM) {
            moves.extend(was_written.then_some(event.cookie));
            for paths in &mut self.written {
                paths.remove(path);
            }
        } else if event.flags.contains(ReadFlags::DELETE) {
            self.needs_full_scan |= was_written;
        } else {
            self.needs_full_scan |= was_written && event.flags.contains(ReadFlags::MOVED_TO);
            moves.remove(&event.cookie);
            self.written[0].insert(path.clone());
        }
    }
}
