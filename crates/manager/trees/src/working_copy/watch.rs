//! Detects whether a large working copy has changed, without scanning it.
//!
//! This uses inotify directly. The kernel queues an event before the system call that caused it returns, so an empty
//! queue proves that nothing has changed. `notify` delivers events from another thread and cannot prove that.

use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Limits the inotify instances of this process. By default, all of a user's processes share 128.
static INSTANCES: Semaphore = Semaphore::const_new(16);

const CHANGES: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::CLOSE_WRITE)
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE);

pub(super) struct ChangeWatch {
    inotify: OwnedFd,
    /// The watch descriptor of the first directory, which is the working copy itself.
    root: Option<i32>,
    _instance: SemaphorePermit<'static>,
}

impl ChangeWatch {
    /// Returns `None` if no inotify instance is available. The caller then scans every time.
    pub(super) fn new() -> Option<Self> {
        Some(Self {
            _instance: INSTANCES.try_acquire().ok()?,
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?,
            root: None,
        })
    }

    /// Adds a directory, before it is listed. Returns `None` if the user has no watches left.
    pub(super) fn with(mut self, directory: &OwnedFd) -> Option<Self> {
        let path = format!("/proc/self/fd/{}", directory.as_raw_fd());
        let descriptor = inotify::add_watch(&self.inotify, path, CHANGES).ok()?;
        self.root.get_or_insert(descriptor);
        Some(self)
    }

    /// Empties the queue, and returns whether a replicated file may have changed.
    pub(super) fn take_changes(&self, is_excluded: fn(&[u8]) -> bool) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        // A process that keeps writing must not keep this loop running. The rest of the queue causes another scan.
        let mut has_changed = false;
        for _ in 0..100_000 {
            match events.next() {
                Ok(event) => {
                    let is_excluded = event.file_name().is_some_and(|name| is_excluded(name.to_bytes()));
                    // A new excluded entry may be or contain a hard link to a replicated file.
                    let is_new = event.events().intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
                    has_changed |= is_new || !(is_excluded && self.root == Some(event.wd()));
                }
                Err(Errno::AGAIN) => return has_changed,
                Err(_) => break,
            }
        }
        true
    }
}
