//! Watches the editable directories with inotify.
//!
//! This module does the recursion itself and uses `notify` only for one non-recursive watch per directory
//! (docs/development/decisions/0024). It watches a directory before listing it, and reports the listed entries as
//! events. Every new entry is therefore reported, whether it was created before or after the watch was added.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use conclave_cluster_state::files::FilePath;
use notify::event::{AccessKind, AccessMode, CreateKind, EventKind, ModifyKind, RemoveKind, RenameMode};
use notify::{Config, EventHandler, INotifyWatcher, RecursiveMode, Watcher as _};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;
use tokio::sync::mpsc;

use crate::core::debounce::FileEventKind;
use crate::tree::{EDITABLE_DIRS, EntryKind, children, is_editable, is_not_found, open_beneath, stamp_at};

/// Capacity of the event queue to the reconciler.
const EVENT_QUEUE_CAPACITY: usize = 8192;
/// Capacity of the queue from `notify` to the watcher thread. It equals the kernel's default queue size.
const MESSAGE_QUEUE_CAPACITY: usize = 16_384;
/// Interval between retries for directories that could not be watched.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// An event from the file watcher.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WatchEvent {
    Changed(FilePath, FileEventKind),
    /// Events were lost, so a full scan is needed.
    Lost,
    /// Some directories cannot be watched, for this reason.
    Degraded(String),
    /// All directories are watched again.
    Recovered,
}

#[derive(Clone, Copy)]
struct Limits {
    /// Maximum number of watched directories. The kernel has a separate limit.
    watches: usize,
    /// Number of deleted directories after which the `notify` watcher is recreated, because it never forgets a deleted
    /// directory.
    deleted: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            watches: usize::MAX,
            deleted: 50_000,
        }
    }
}

/// A handle to the file watcher. Dropping it stops the watcher.
pub(crate) struct Watch {
    pub(crate) events: mpsc::Receiver<WatchEvent>,
    queue: SyncSender<Message>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        // If the queue is full, the thread is awake and will notice that the receiver is closed.
        let _stopping = self.queue.try_send(Message::Stop);
    }
}

impl Watch {
    /// Starts watching the editable directories below `root`. Existing entries are not reported, so the caller must run
    /// one full scan.
    ///
    /// Returns the reason as an error if watching is not possible at all. If only some directories cannot be watched,
    /// the reason arrives as [`WatchEvent::Degraded`].
    pub(crate) fn start(root: &Path) -> Result<Self, WatchError> {
        Self::start_with_limits(root, Limits::default())
    }

    fn start_with_limits(root: &Path, limits: Limits) -> Result<Self, WatchError> {
        let (events, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (queue, messages) = sync_channel(MESSAGE_QUEUE_CAPACITY);
        let lost = Arc::default();
        let root = std::path::absolute(root).map_err(WatchError::from_io)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut watcher = Watcher {
            dir_fd: rustix::fs::openat(CWD, &root, flags, Mode::empty()).map_err(WatchError::from_io)?,
            root,
            inotify: InotifyEventHandler::open(0, &queue, &lost)?,
            queue: queue.clone(),
            lost,
            generation: 0,
            events,
            failure: None,
            deleted: 0,
            watched: 0,
            limits,
        };
        watcher.watch_editable_dirs();
        std::thread::Builder::new()
            .name("files-watch".into())
            // The thread exits when the receiver is dropped, so it has nowhere to report the result.
            .spawn(move || drop(watcher.run(&messages)))
            .map_err(WatchError::from_io)?;
        Ok(Self {
            events: receiver,
            queue,
        })
    }
}

/// The reason why a directory cannot be watched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WatchError {
    #[error(
        "the inotify instance limit was reached: raise fs.inotify.max_user_instances; until then, changes are found \
         by scans"
    )]
    InstanceLimit,
    #[error(
        "the inotify watch limit was reached: raise fs.inotify.max_user_watches; until then, changes are found by scans"
    )]
    WatchLimit,
    #[error("{0}; changes are found by scans")]
    Io(#[source] io::Error),
    #[error("{0}; changes are found by scans")]
    Notify(#[source] notify::Error),
}

impl WatchError {
    fn from_io(error: impl Into<io::Error>) -> Self {
        let error = error.into();
        match Errno::from_io_error(&error) {
            Some(Errno::MFILE) => Self::InstanceLimit,
            _ => Self::Io(error),
        }
    }

    fn from_notify(error: notify::Error) -> Self {
        match error.kind {
            notify::ErrorKind::MaxFilesWatch => Self::WatchLimit,
            notify::ErrorKind::Io(error) => Self::from_io(error),
            _ => Self::Notify(error),
        }
    }
}

enum Message {
    /// An event from the `notify` watcher of this generation.
    Notify(u64, notify::Result<notify::Event>),
    Stop,
}

/// Event handler for `notify`. It must not block when the queue is full: the consumer may itself be waiting for
/// `notify` to add a watch, which would deadlock.
struct InotifyEventHandler {
    generation: u64,
    queue: SyncSender<Message>,
    lost: Arc<AtomicBool>,
}

impl InotifyEventHandler {
    fn open(
        generation: u64,
        queue: &SyncSender<Message>,
        lost: &Arc<AtomicBool>,
    ) -> Result<INotifyWatcher, WatchError> {
        let handler = Self {
            generation,
            queue: queue.clone(),
            lost: Arc::clone(lost),
        };
        INotifyWatcher::new(handler, Config::default()).map_err(WatchError::from_notify)
    }
}

impl EventHandler for InotifyEventHandler {
    fn handle_event(&mut self, result: notify::Result<notify::Event>) {
        if result.as_ref().is_ok_and(|event| changes_nothing(event.kind)) {
            return;
        }
        if let Err(TrySendError::Full(message)) = self.queue.try_send(Message::Notify(self.generation, result)) {
            self.lost.store(true, Ordering::Release);
            // If the queue was drained in the meantime, this second send wakes the thread so that it sees the flag.
            // Otherwise the thread sees the flag with the next event.
            let _woken = self.queue.try_send(message);
        }
    }
}

fn changes_nothing(kind: EventKind) -> bool {
    match kind {
        EventKind::Access(access) => access != AccessKind::Close(AccessMode::Write),
        // Both halves of a rename are also reported separately.
        EventKind::Modify(ModifyKind::Name(mode)) => mode == RenameMode::Both,
        _ => false,
    }
}

/// The receiver of the events has been dropped.
struct ReceiverDropped;

struct Watcher {
    root: PathBuf,
    dir_fd: OwnedFd,
    inotify: INotifyWatcher,
    queue: SyncSender<Message>,
    /// Set when an event did not fit into the queue.
    lost: Arc<AtomicBool>,
    /// The generation of the current `notify` watcher. Events from earlier generations are ignored.
    generation: u64,
    events: mpsc::Sender<WatchEvent>,
    failure: Option<String>,
    /// The number of directories deleted in this generation.
    deleted: usize,
    /// The number of watches requested in this generation.
    watched: usize,
    limits: Limits,
}

impl Watcher {
    fn run(mut self, messages: &Receiver<Message>) -> Result<(), ReceiverDropped> {
        if let Some(reason) = self.failure.clone() {
            self.send_event(WatchEvent::Degraded(reason))?;
        }
        while !self.events.is_closed() {
            let message = if self.failure.is_none() {
                messages.recv().map_err(|_| ReceiverDropped)?
            } else {
                match messages.recv_timeout(RETRY_INTERVAL) {
                    Ok(message) => message,
                    Err(RecvTimeoutError::Timeout) => {
                        self.retry_watches()?;
                        continue;
                    }
                    Err(RecvTimeoutError::Disconnected) => return Err(ReceiverDropped),
                }
            };
            let Message::Notify(generation, result) = message else {
                return Ok(());
            };
            let was_degraded = self.failure.is_some();
            if self.lost.swap(false, Ordering::AcqRel) {
                self.restart()?;
            } else if generation == self.generation {
                match result {
                    Ok(event) if event.need_rescan() => self.restart()?,
                    Ok(event) => self.process_event(&event)?,
                    Err(error) => self.failure = Some(WatchError::from_notify(error).to_string()),
                }
            }
            // The restart happens now. Waiting for the next event would drop that event, and its file would have to
            // wait for a scan.
            if self.deleted > self.limits.deleted {
                self.restart()?;
            }
            if let Some(reason) = self.failure.clone().filter(|_| !was_degraded) {
                self.send_event(WatchEvent::Degraded(reason))?;
            }
        }
        Ok(())
    }

    fn send_event(&self, event: WatchEvent) -> Result<(), ReceiverDropped> {
        // This blocks while the receiver is busy. The message queue buffers new events meanwhile.
        self.events.blocking_send(event).map_err(|_| ReceiverDropped)
    }

    /// Retries watching all directories after a limit was reached.
    fn retry_watches(&mut self) -> Result<(), ReceiverDropped> {
        self.failure = None;
        self.watch_editable_dirs();
        match self.failure {
            Some(_) => Ok(()),
            None => self.send_event(WatchEvent::Recovered),
        }
    }

    /// Replaces the `notify` watcher and reports lost events. The old watcher may have missed new directories or may
    /// still track deleted ones.
    fn restart(&mut self) -> Result<(), ReceiverDropped> {
        self.generation += 1;
        self.deleted = 0;
        match InotifyEventHandler::open(self.generation, &self.queue, &self.lost) {
            Ok(inotify) => {
                self.inotify = inotify;
                self.watch_editable_dirs();
            }
            Err(reason) => self.failure = Some(reason.to_string()),
        }
        self.send_event(WatchEvent::Lost)
    }

    fn process_event(&mut self, event: &notify::Event) -> Result<(), ReceiverDropped> {
        let path = event.paths.first().and_then(|path| path.strip_prefix(&self.root).ok());
        // The manager's reserved names are not valid paths, so they are skipped.
        let path = path.and_then(|path| FilePath::new(path.as_os_str().as_bytes()).ok());
        let Some(path) = path.filter(is_editable) else {
            return Ok(());
        };
        let change_kind = match event.kind {
            EventKind::Create(CreateKind::Folder) => {
                self.watch_recursively(&path, Some(FileEventKind::Created))?;
                FileEventKind::Completed
            }
            EventKind::Modify(ModifyKind::Name(RenameMode::To)) => {
                self.watch_recursively(&path, Some(FileEventKind::Completed))?;
                FileEventKind::Completed
            }
            EventKind::Remove(kind) => {
                self.deleted += usize::from(kind == RemoveKind::Folder);
                FileEventKind::Completed
            }
            EventKind::Create(_) => FileEventKind::Created,
            EventKind::Modify(ModifyKind::Metadata(_)) => FileEventKind::MetadataChanged,
            EventKind::Modify(ModifyKind::Data(_)) => FileEventKind::Written,
            _ => FileEventKind::Completed,
        };
        self.send_event(WatchEvent::Changed(path, change_kind))
    }

    /// Watches the root and, recursively, the editable directories. Does not report the existing entries.
    fn watch_editable_dirs(&mut self) {
        self.watched = 0;
        match self.add_watch(None) {
            Ok(Some(_)) => {}
            Ok(None) => self.failure = Some("the resource directory is missing; changes are found by scans".into()),
            Err(reason) => self.failure = Some(reason.to_string()),
        }
        for editable_dir in EDITABLE_DIRS {
            let Ok(path) = FilePath::new(editable_dir) else {
                continue;
            };
            // This call sends no events, so it cannot fail.
            let _notified = self.watch_recursively(&path, None);
        }
    }

    /// Watches a directory recursively. If `kind` is set, reports the files that it finds with that kind of event.
    fn watch_recursively(&mut self, top: &FilePath, kind: Option<FileEventKind>) -> Result<(), ReceiverDropped> {
        let mut pending = vec![top.clone()];
        while let Some(dir) = pending.pop() {
            let dir_fd = match self.add_watch(Some(&dir)) {
                Ok(Some(dir_fd)) => dir_fd,
                // The directory no longer exists. A separate event reports that.
                Ok(None) => continue,
                Err(reason) => {
                    // Periodic scans find the changes in this directory.
                    self.failure = Some(reason.to_string());
                    continue;
                }
            };
            let children = match children(dir_fd.as_fd()) {
                Ok(children) => children,
                Err(error) => {
                    self.failure = Some(format!("{error}; changes are found by scans"));
                    continue;
                }
            };
            for (name, is_dir) in children {
                let Ok(path) = dir.join(&name) else { continue };
                let is_dir = match is_dir {
                    Some(is_dir) => is_dir,
                    None => match stamp_at(dir_fd.as_fd(), &name) {
                        Ok(Some(stamp)) => stamp.kind == EntryKind::Directory,
                        _ => continue,
                    },
                };
                if let Some(kind) = kind {
                    let kind = if is_dir { FileEventKind::Completed } else { kind };
                    self.send_event(WatchEvent::Changed(path.clone(), kind))?;
                }
                if is_dir {
                    pending.push(path);
                }
            }
        }
        Ok(())
    }

    /// Watches one directory and returns its open descriptor. Returns `None` if the path is not a directory.
    fn add_watch(&mut self, dir: Option<&FilePath>) -> Result<Option<OwnedFd>, WatchError> {
        let bytes = dir.map_or(b".".as_slice(), |dir| dir.as_bytes());
        let dir_fd = match open_beneath(self.dir_fd.as_fd(), bytes, OFlags::RDONLY | OFlags::DIRECTORY) {
            Ok(dir_fd) => dir_fd,
            Err(error) if is_not_found(&error) => return Ok(None),
            Err(error) => return Err(WatchError::from_io(error)),
        };
        if self.watched >= self.limits.watches {
            return Err(WatchError::WatchLimit);
        }
        self.watched += 1;
        // If something replaces the directory meanwhile, even a link, the existing watch on the parent reports that and
        // the path is processed again.
        let absolute_path = dir.map_or_else(
            || self.root.clone(),
            |dir| self.root.join(OsStr::from_bytes(dir.as_bytes())),
        );
        match self.inotify.watch(&absolute_path, RecursiveMode::NonRecursive) {
            Ok(()) => Ok(Some(dir_fd)),
            Err(notify::Error {
                kind: notify::ErrorKind::PathNotFound,
                ..
            }) => Ok(None),
            Err(notify::Error {
                kind: notify::ErrorKind::Io(error),
                ..
            }) if is_gone(&error) => Ok(None),
            Err(error) => Err(WatchError::from_notify(error)),
        }
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests;
