//! The single writer of the Raft log: the frame types, how they are written, and how they are replayed at startup.
//!
//! Every segment starts with the current vote, purge point and committed index, so an older segment can be deleted as
//! soon as all of its entries have been purged.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use conclave_proto::consensus as proto;
use conclave_wal::{Disk, Frame, Options, Wal};
use openraft::storage::IOFlushed;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::cache::Cache;
use crate::timings::DurationStats;
use crate::types::{Entry, Group, LogId, Vote};
use crate::wire::{
    entry_from_proto, entry_to_proto, log_id_from_proto, log_id_to_proto, vote_from_proto, vote_to_proto,
};

/// The number and highest entry index of each retained segment, oldest first. The last one is the current segment.
type Segments = VecDeque<(u64, Option<u64>)>;

/// Frame types. A number must never be reused with a different meaning.
mod kind {
    /// A [`super::proto::LogEntry`]. It replaces any entries at or after its index.
    pub(super) const ENTRY: u8 = 1;
    /// A [`super::proto::VoteId`].
    pub(super) const VOTE: u8 = 2;
    /// A [`super::proto::LogId`] with the last committed entry.
    pub(super) const COMMITTED: u8 = 3;
    /// A [`super::proto::Matched`]. All entries after it are deleted.
    pub(super) const TRUNCATED: u8 = 4;
    /// A [`super::proto::LogId`]. All entries up to and including it are deleted.
    pub(super) const PURGED: u8 = 5;
}

/// A failed write or sync. It can be cloned, because every write of a batch reports the same error.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(super) struct WriteError(Arc<io::Error>);

impl WriteError {
    fn new(error: impl Into<io::Error>) -> Self {
        Self(Arc::new(error.into()))
    }
}

/// Channel that reports whether a write reached the disk.
pub(super) type Completion = oneshot::Sender<Result<(), WriteError>>;

/// Timer that measures how long a write takes to reach the disk.
pub(super) struct WriteTimer {
    started: Instant,
    stats: DurationStats,
}

impl WriteTimer {
    pub(super) fn start(stats: &DurationStats) -> Self {
        Self {
            started: Instant::now(),
            stats: stats.clone(),
        }
    }

    fn stop(self) {
        self.stats.add(self.started.elapsed());
    }
}

/// A queued change to the log.
pub(super) enum Write {
    /// New entries, with the committed index at the time of the append.
    Append(Vec<Entry>, Option<LogId>, IOFlushed<Group>, Option<WriteTimer>),
    Vote(Vote, Completion),
    /// The committed index. It is not synced, because losing it only means that fewer entries are replayed at startup.
    Committed(LogId),
    Truncate(Option<LogId>, Completion),
    Purge(LogId),
}

/// The state that is written at the start of every segment.
#[derive(Default, Clone, Copy)]
struct SegmentHeader {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
}

pub(crate) struct Writer {
    /// The first error. All later writes report it too, because no caller waits for the result of a purge.
    failure: Option<WriteError>,
    wal: Wal,
    queue: mpsc::Receiver<Write>,
    header: SegmentHeader,
    segments: Segments,
    scratch: Vec<u8>,
}

/// Writes that are in the file but have not been acknowledged yet.
pub(crate) struct Batch {
    writes: Vec<Write>,
    outcome: Result<(), WriteError>,
    needs_sync: bool,
}

impl Writer {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        queue: mpsc::Receiver<Write>,
    ) -> io::Result<(Self, Cache)> {
        let mut replay = Replay::default();
        let (wal, recovery) = Wal::open(disk, dir, options, &mut |frame| replay.frame(frame))?;
        if recovery.torn_bytes > 0 {
            #[cfg(test)]
            crate::simulation::count("incomplete tail truncated");
            tracing::info!(
                bytes = recovery.torn_bytes,
                "a crash left an incomplete entry at the end of the Raft log; it has been truncated"
            );
        }
        let (cache, header, mut segments) = replay.finish()?;
        if segments.back().is_none_or(|(number, _)| *number != wal.segment()) {
            segments.push_back((wal.segment(), None));
        }
        let writer = Self {
            wal,
            queue,
            header,
            segments,
            scratch: Vec::new(),
            failure: None,
        };
        Ok((writer, cache))
    }

    /// Starts the writer thread, which runs until all handles to the store are dropped.
    pub(crate) fn run_on_thread(mut self) -> io::Result<()> {
        std::thread::Builder::new().name("raft-log".into()).spawn(move || {
            while let Some(first) = self.queue.blocking_recv() {
                let mut batch = self.write(first);
                self.sync(&mut batch);
                self.acknowledge(batch);
                self.rotate_if_full();
            }
        })?;
        Ok(())
    }

    /// Waits for the next write, or returns `None` once all handles are dropped. The simulator's writer uses this.
    #[cfg(test)]
    pub(crate) async fn next(&mut self) -> Option<Pending> {
        self.queue.recv().await.map(Pending)
    }

    /// Writes `first` and all other queued writes to the file, without syncing.
    fn write(&mut self, first: Write) -> Batch {
        let mut writes = vec![first];
        while let Ok(next) = self.queue.try_recv() {
            writes.push(next);
        }
        let mut needs_sync = false;
        let mut outcome = Ok(());
        for write in &writes {
            needs_sync |= !matches!(write, Write::Committed(_));
            outcome = self.append(write);
            if outcome.is_err() {
                break;
            }
        }
        let outcome = outcome.and_then(|()| Ok(self.wal.write()?));
        Batch {
            writes,
            outcome: outcome.map_err(WriteError::new),
            needs_sync,
        }
    }

    /// Syncs the batch if any of its writes must be durable.
    fn sync(&mut self, batch: &mut Batch) {
        if batch.outcome.is_ok() && batch.needs_sync {
            batch.outcome = self.wal.sync().map_err(WriteError::new);
        }
    }

    fn acknowledge(&mut self, batch: Batch) {
        let outcome = self.failure.clone().map_or(batch.outcome, Err);
        if let Err(error) = &outcome {
            self.failure = Some(error.clone());
            tracing::error!(%error, "failed to write the Raft log; this node cannot vote or acknowledge entries");
        }
        for write in batch.writes {
            match write {
                Write::Append(_, _, flushed, timer) => {
                    if let (Some(timer), Ok(())) = (timer, &outcome) {
                        timer.stop();
                    }
                    flushed.io_completed(outcome.clone().map_err(io::Error::other));
                }
                Write::Vote(_, done) | Write::Truncate(_, done) => {
                    // The receiver is gone if the node is shutting down.
                    let _stopping = done.send(outcome.clone());
                }
                Write::Purge(_) if outcome.is_ok() => self.remove_purged_segments(),
                Write::Purge(_) | Write::Committed(_) => {}
            }
        }
    }

    fn append(&mut self, write: &Write) -> io::Result<()> {
        match write {
            Write::Append(entries, committed, ..) => {
                if let Some(committed) = committed.filter(|committed| self.header.committed < Some(*committed)) {
                    self.header.committed = Some(committed);
                    self.append_frame(kind::COMMITTED, &log_id_to_proto(committed))?;
                }
                for entry in entries {
                    self.append_frame(kind::ENTRY, &entry_to_proto(entry.clone())?)?;
                    if let Some((_, highest)) = self.segments.back_mut() {
                        *highest = (*highest).max(Some(entry.log_id.index));
                    }
                }
            }
            Write::Vote(vote, _) => {
                self.header.vote = Some(*vote);
                self.append_frame(kind::VOTE, &vote_to_proto(vote))?;
            }
            Write::Committed(committed) => {
                self.header.committed = Some(*committed);
                self.append_frame(kind::COMMITTED, &log_id_to_proto(*committed))?;
            }
            Write::Truncate(last, _) => {
                let last = last.map(log_id_to_proto);
                self.append_frame(kind::TRUNCATED, &proto::Matched { last })?;
            }
            Write::Purge(log_id) => {
                self.header.purged = self.header.purged.max(Some(*log_id));
                self.append_frame(kind::PURGED, &log_id_to_proto(*log_id))?;
            }
        }
        Ok(())
    }

    fn append_frame(&mut self, kind: u8, message: &impl Message) -> io::Result<()> {
        self.scratch.clear();
        message.encode(&mut self.scratch).map_err(io::Error::other)?;
        Ok(self.wal.append(kind, &self.scratch)?)
    }

    fn rotate_if_full(&mut self) {
        if !self.wal.is_full() {
            return;
        }
        if let Err(error) = self.rotate() {
            // The `Wal` is now poisoned, so the next write fails and reports the error to Raft.
            tracing::error!(%error, "failed to start a new Raft log segment");
        }
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.wal.rotate()?;
        self.segments.push_back((self.wal.segment(), None));
        let header = self.header;
        if let Some(vote) = header.vote {
            self.append_frame(kind::VOTE, &vote_to_proto(&vote))?;
        }
        if let Some(purged) = header.purged {
            self.append_frame(kind::PURGED, &log_id_to_proto(purged))?;
        }
        if let Some(committed) = header.committed {
            self.append_frame(kind::COMMITTED, &log_id_to_proto(committed))?;
        }
        self.wal.sync()?;
        Ok(())
    }

    /// Deletes the segments whose entries have all been purged.
    fn remove_purged_segments(&mut self) {
        let Some(purged) = self.header.purged else { return };
        while self.segments.len() > 1
            && self
                .segments
                .front()
                .is_some_and(|(_, highest)| highest.is_none_or(|highest| highest <= purged.index))
        {
            self.segments.pop_front();
        }
        if let Some((first, _)) = self.segments.front()
            && let Err(error) = self.wal.release_before(*first)
        {
            tracing::warn!(%error, "failed to remove old Raft log segments; will retry later");
        }
    }
}

/// A write that has been taken from the queue.
#[cfg(test)]
pub(crate) struct Pending(Write);

#[cfg(test)]
impl Writer {
    pub(crate) fn write_pending(&mut self, first: Pending) -> Batch {
        self.write(first.0)
    }

    pub(crate) fn sync_pending(&mut self, batch: &mut Batch) {
        self.sync(batch);
    }

    pub(crate) fn acknowledge_pending(&mut self, batch: Batch) {
        self.acknowledge(batch);
        self.rotate_if_full();
    }
}

/// Returns the intact entries of a damaged log, which have gaps. This function blocks.
pub(crate) fn intact_entries(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<Entry>> {
    let mut replay = Replay::default();
    conclave_wal::salvage(disk, dir, &mut |frame| {
        if let Err(error) = replay.frame(frame) {
            tracing::warn!(%error, "skipping a frame of the Raft log that cannot be decoded");
        }
    })?;
    Ok(replay.entries.into_values().collect())
}

/// Rebuilds the log from its frames at startup.
#[derive(Default)]
struct Replay {
    entries: BTreeMap<u64, Entry>,
    header: SegmentHeader,
    segments: Segments,
}

impl Replay {
    fn frame(&mut self, frame: Frame) -> io::Result<()> {
        if self.segments.back().is_none_or(|(number, _)| *number != frame.segment) {
            self.segments.push_back((frame.segment, None));
        }
        let payload = Bytes::from(frame.payload);
        match frame.kind {
            kind::ENTRY => {
                let entry = entry_from_proto(proto::LogEntry::decode(payload).map_err(damaged)?)?;
                let index = entry.log_id.index;
                self.entries.split_off(&index);
                self.entries.insert(index, entry);
                if let Some((_, highest)) = self.segments.back_mut() {
                    *highest = (*highest).max(Some(index));
                }
            }
            kind::VOTE => self.header.vote = Some(vote_from_proto(&proto::VoteId::decode(payload).map_err(damaged)?)),
            kind::COMMITTED => {
                self.header.committed = Some(log_id_from_proto(proto::LogId::decode(payload).map_err(damaged)?));
            }
            kind::TRUNCATED => {
                let last = proto::Matched::decode(payload).map_err(damaged)?.last;
                self.entries.split_off(&last.map_or(0, |last| last.index + 1));
            }
            kind::PURGED => {
                let purged = log_id_from_proto(proto::LogId::decode(payload).map_err(damaged)?);
                self.header.purged = self.header.purged.max(Some(purged));
            }
            unknown => return Err(damaged(format!("a frame of unknown kind {unknown}"))),
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<(Cache, SegmentHeader, Segments)> {
        if let Some(purged) = self.header.purged {
            self.entries = self.entries.split_off(&(purged.index + 1));
        }
        let mut cache = Cache::new(self.header.vote, self.header.committed, self.header.purged);
        // `append` rejects gaps. A missing entry in the middle must never be mistaken for the end of the log.
        cache.append(self.entries.into_values()).map_err(damaged)?;
        if let (Some(first), None) = (cache.entries(.., 1).first(), cache.purged)
            && first.log_id.index > 0
        {
            return Err(damaged(format!("the log begins at entry {}", first.log_id.index)));
        }
        Ok((cache, self.header, self.segments))
    }
}

fn damaged(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
