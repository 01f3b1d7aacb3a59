//! The log itself: opening, appending, syncing, rotating and removing old segments.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::frame::{self, FIRST_OF_EPOCH, FRAME_BYTES_MAX, Frame, SEGMENT_HEADER_BYTES};
use crate::recovery::{Recovery, Segment};
use crate::{Disk, DiskFile, WalError};

const SUFFIX: &str = ".wal";
/// Capacity to which the write buffer shrinks after a large batch.
const RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// Settings of a log.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Segment size from which [`Wal::is_full`] returns `true`. Disk space is freed one segment at a time.
    pub segment_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
        }
    }
}

/// An open log. Its methods block, so it should run on a dedicated thread.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    /// The oldest retained segment.
    first: u64,
    current: u64,
    file: Box<dyn DiskFile>,
    /// File offset of the next write.
    end: u64,
    buffer: Vec<u8>,
    epoch: u64,
    /// Whether a frame has been appended since the last sync.
    has_unsynced_frames: bool,
    poisoned: bool,
}

impl Wal {
    /// Opens or creates the log in `dir` and passes every stored frame to `visit`, oldest first. A torn tail is
    /// truncated, and the remaining data is durable when this returns.
    ///
    /// # Errors
    /// [`WalError::Corrupt`] if durable data is corrupt or missing.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        visit: &mut dyn FnMut(Frame) -> io::Result<()>,
    ) -> Result<(Self, Recovery), WalError> {
        disk.create_dir(dir)
            .map_err(WalError::io("create the directory", dir))?;
        let mut numbers = list_segments(&*disk, dir)?;
        let mut recovery = Recovery::default();
        let mut epoch = 0;
        let mut tail = None;
        for (position, number) in numbers.clone().into_iter().enumerate() {
            let path = segment_path(dir, number);
            let file = disk.open(&path).map_err(WalError::io("open", &path))?;
            let bytes = read_all(&*file).map_err(WalError::io("read", &path))?;
            let segment = Segment {
                number,
                path: &path,
                bytes: &bytes,
                is_last: position + 1 == numbers.len(),
            };
            let Some(preceding_epoch) = segment.preceding_epoch()? else {
                // The crash interrupted the creation of this segment, so it is empty and the previous segment is
                // complete.
                drop(file);
                disk.remove(&path).map_err(WalError::io("remove", &path))?;
                recovery.torn_bytes += bytes.len() as u64;
                numbers.pop();
                break;
            };
            if position > 0 && preceding_epoch != epoch {
                let reason = format!(
                    "the segment follows epoch {preceding_epoch}, but the previous segment ends with epoch {epoch}"
                );
                return Err(segment.corrupt(0, reason));
            }
            let scanned = segment.scan(preceding_epoch, visit)?;
            epoch = scanned.epoch;
            recovery.frames += scanned.frames;
            recovery.torn_bytes += bytes.len() as u64 - scanned.valid_end;
            tail = Some((number, file, scanned.valid_end));
        }
        let (current, file, end) = match tail {
            Some(tail) => tail,
            None => {
                let number = 1;
                let file = new_segment(&*disk, dir, number, epoch)?;
                numbers = vec![number];
                (number, file, SEGMENT_HEADER_BYTES as u64)
            }
        };
        let path = segment_path(dir, current);
        file.set_len(end)
            .map_err(WalError::io("truncate the incomplete tail of", &path))?;
        // The recovered frames may only be in the page cache, and the caller is about to rely on them.
        file.sync().map_err(WalError::io("sync", &path))?;
        disk.sync_dir(dir).map_err(WalError::io("sync the directory", dir))?;
        let wal = Self {
            disk,
            dir: dir.to_owned(),
            options,
            first: numbers.first().copied().unwrap_or(current),
            current,
            file,
            end,
            buffer: Vec::new(),
            epoch,
            has_unsynced_frames: false,
            poisoned: false,
        };
        Ok((wal, recovery))
    }

    /// Adds a frame to the current group in memory. Nothing is written yet.
    ///
    /// # Errors
    /// Fails if the payload is too large or an earlier write has failed.
    pub fn append(&mut self, kind: u8, payload: &[u8]) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        if payload.len() > FRAME_BYTES_MAX {
            return Err(WalError::TooLarge(payload.len()));
        }
        let flags = if self.has_unsynced_frames {
            0
        } else {
            self.has_unsynced_frames = true;
            self.epoch += 1;
            FIRST_OF_EPOCH
        };
        frame::encode(&mut self.buffer, self.current, kind, flags, self.epoch, payload);
        Ok(())
    }

    /// Writes the group to the kernel without syncing. The data survives a process crash but not a power failure.
    ///
    /// # Errors
    /// Fails on an I/O error, after which the log rejects all writes.
    pub fn write(&mut self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        if self.buffer.is_empty() {
            return Ok(());
        }
        if let Err(source) = self.file.write_at(self.end, &self.buffer) {
            return Err(self.poison("write", source));
        }
        self.end += self.buffer.len() as u64;
        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        Ok(())
    }

    /// Makes all appended frames durable with one write and one sync.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.write()?;
        if !self.has_unsynced_frames {
            return Ok(());
        }
        if let Err(source) = self.file.sync() {
            return Err(self.poison("sync", source));
        }
        self.has_unsynced_frames = false;
        Ok(())
    }

    fn poison(&mut self, action: &'static str, source: io::Error) -> WalError {
        self.poisoned = true;
        WalError::io(action, &segment_path(&self.dir, self.current))(source)
    }

    /// Returns the segment that will receive the next frame.
    pub fn segment(&self) -> u64 {
        self.current
    }

    /// Returns the oldest retained segment.
    pub fn first_segment(&self) -> u64 {
        self.first
    }

    /// Returns the size of the current segment, including buffered frames.
    pub fn segment_len(&self) -> u64 {
        self.end + self.buffer.len() as u64
    }

    /// Returns whether the caller should call [`Self::rotate`].
    pub fn is_full(&self) -> bool {
        self.segment_len() >= self.options.segment_bytes
    }

    /// Completes the current segment and starts the next one. The caller must then append any state that recovery will
    /// need after older segments are removed.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn rotate(&mut self) -> Result<(), WalError> {
        self.sync()?;
        match new_segment(&*self.disk, &self.dir, self.current + 1, self.epoch) {
            Ok(file) => {
                self.file = file;
                self.current += 1;
                self.end = SEGMENT_HEADER_BYTES as u64;
                Ok(())
            }
            Err(error) => {
                self.poisoned = true;
                Err(error)
            }
        }
    }

    /// Removes the segments before `segment`, oldest first. The current segment is never removed.
    ///
    /// # Errors
    /// Fails on an I/O error. If a removal fails, the log stays usable and the next call removes the remaining
    /// segments.
    pub fn release_before(&mut self, segment: u64) -> Result<(), WalError> {
        let until = segment.min(self.current);
        if self.first >= until {
            return Ok(());
        }
        // The frames that supersede the old segments must be durable before those segments are removed.
        self.sync()?;
        while self.first < until {
            let path = segment_path(&self.dir, self.first);
            self.disk.remove(&path).map_err(WalError::io("remove", &path))?;
            self.first += 1;
        }
        self.disk
            .sync_dir(&self.dir)
            .map_err(WalError::io("sync the directory", &self.dir))
    }
}

pub(crate) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}{SUFFIX}"))
}

/// Returns the sorted segment numbers, and checks that they are consecutive.
pub(crate) fn list_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, WalError> {
    let names = disk.list(dir).map_err(WalError::io("list", dir))?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok())
        .collect();
    numbers.sort_unstable();
    for pair in numbers.windows(2) {
        if pair[1] != pair[0] + 1 {
            return Err(WalError::Corrupt {
                path: segment_path(dir, pair[0] + 1),
                offset: 0,
                reason: format!("the segment is missing, although segment {} exists", pair[1]),
            });
        }
    }
    Ok(numbers)
}

/// Creates a segment. Its header and directory entry are durable before any frame is written.
fn new_segment(disk: &dyn Disk, dir: &Path, number: u64, epoch: u64) -> Result<Box<dyn DiskFile>, WalError> {
    let path = segment_path(dir, number);
    let file = disk.create(&path).map_err(WalError::io("create", &path))?;
    file.write_at(0, &frame::encode_segment_header(number, epoch))
        .map_err(WalError::io("write", &path))?;
    file.sync().map_err(WalError::io("sync", &path))?;
    disk.sync_dir(dir).map_err(WalError::io("sync the directory", dir))?;
    Ok(file)
}

pub(crate) fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let length = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}
