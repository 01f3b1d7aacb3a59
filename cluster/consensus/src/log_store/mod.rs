//! Durable storage for the Raft log and vote.
//!
//! A dedicated thread ([`writer`]) drains the write queue, writes everything in arrival order, syncs once and then
//! acknowledges the entire batch. A vote can therefore never overtake an entry. All entries since the last purge are
//! also kept in memory ([`cache`]) and are read from there. The files are read only at startup.

mod cache;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;

use conclave_wal::{Disk, Options};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};

use crate::timings::DurationStats;
use crate::types::{Entry, Group, LogId, Vote};

use cache::Cache;
pub(crate) use cache::LogSize;
use writer::{Write, WriteTimer};
pub(crate) use writer::{Writer, intact_entries};

/// Capacity of the write queue. openraft sends few writes at a time, so a full queue means that the disk has stalled.
const QUEUE_CAPACITY: usize = 1024;
/// Approximate maximum size of one append message. A larger entry is sent on its own.
const MAX_APPEND_BYTES: usize = 1 << 20;

/// The Raft log store. Cheap to clone; all clones share the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    cache: Arc<RwLock<Cache>>,
    writer: mpsc::Sender<Write>,
    /// This node's ID, and the statistics that record its write latency while it is the leader.
    write_metrics: Option<(u64, DurationStats)>,
}

impl LogStore {
    /// Opens or creates the log in `dir`. This function blocks. The caller must run the returned writer, either with
    /// [`Writer::run_on_thread`] or in the simulator.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> io::Result<(Self, Writer)> {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        let (writer, cache) = Writer::open(disk, dir, options, queue)?;
        let store = Self {
            cache: Arc::new(RwLock::new(cache)),
            writer: sender,
            write_metrics: None,
        };
        Ok((store, writer))
    }

    /// Returns the same store, set up to record the latency of writes that `node` makes as the leader.
    pub(crate) fn write_metrics(self, node: u64, stats: DurationStats) -> Self {
        Self {
            write_metrics: Some((node, stats)),
            ..self
        }
    }

    /// Starts timing a write if this node is the leader, which is the case when it has a committed vote for itself.
    fn start_timer(&self) -> Option<WriteTimer> {
        let (node, stats) = self.write_metrics.as_ref()?;
        let vote = self.vote()?;
        let is_leader = vote.committed && vote.leader_id.voted_for == *node;
        is_leader.then(|| WriteTimer::start(stats))
    }

    /// Returns the number and total size of the entries in the log.
    pub(crate) fn size(&self) -> LogSize {
        self.read(Cache::size)
    }

    /// Returns the index up to which to purge so that about `entries` entries and at most `bytes` bytes remain.
    pub(crate) fn purge_point(&self, entries: u64, bytes: u64) -> Option<u64> {
        self.read(|cache| cache.purge_point(entries, bytes))
    }

    /// Writes the committed index to disk if it has advanced. This is called periodically, so that an idle node knows
    /// the index after a restart, and so that another frame follows the last batch on disk (see
    /// [`conclave_wal::recovery`]).
    pub(crate) async fn persist_committed(&self) -> io::Result<()> {
        let (committed, persisted) = self.read(|cache| (cache.committed, cache.persisted_committed));
        match committed {
            Some(committed) if persisted < Some(committed) => {
                self.change(|cache| cache.persisted_committed = Some(committed));
                self.enqueue(Write::Committed(committed)).await
            }
            _ => Ok(()),
        }
    }

    /// Returns all entries that have not been purged.
    pub(crate) fn all_entries(&self) -> Vec<Entry> {
        self.read(|cache| cache.entries(.., usize::MAX))
    }

    /// Returns the last saved vote.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.read(|cache| cache.vote)
    }

    /// Returns the ID of the last entry.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.read(Cache::last_log_id)
    }

    /// Returns the ID of the last entry that this node knows to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.read(|cache| cache.committed.max(cache.purged))
    }

    /// Returns the entries that this node does not know to be committed.
    pub(crate) fn uncommitted_entries(&self) -> Vec<Entry> {
        let first = self.committed().map_or(0, |committed| committed.index + 1);
        self.read(|cache| cache.entries(first.., usize::MAX))
    }

    /// Returns the committed entries whose term exceeds that of the previous entry by at least `min_terms`.
    pub(crate) fn committed_term_skips(&self, min_terms: u64) -> Vec<LogId> {
        self.read(|cache| cache.committed_term_skips(min_terms))
    }

    fn read<T>(&self, reader: impl FnOnce(&Cache) -> T) -> T {
        reader(&self.cache.read())
    }

    fn change<T>(&self, change: impl FnOnce(&mut Cache) -> T) -> T {
        change(&mut self.cache.write())
    }

    async fn enqueue(&self, write: Write) -> io::Result<()> {
        self.writer
            .send(write)
            .await
            .map_err(|_| io::Error::other("the Raft log writer has stopped"))
    }

    async fn write_and_wait(&self, build_write: impl FnOnce(writer::Completion) -> Write) -> io::Result<()> {
        let (done, outcome) = oneshot::channel();
        self.enqueue(build_write(done)).await?;
        outcome
            .await
            .map_err(|_| io::Error::other("the Raft log writer has stopped"))?
            .map_err(io::Error::other)
    }
}

impl RaftLogReader<Group> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self.read(|cache| cache.entries(range, usize::MAX)))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(|cache| {
            // openraft purges no entry that a replication stream may still read. It sends the result as the successors
            // of `start - 1`, so returning later entries would leave a gap in the member's log.
            if start < cache.first_index() {
                return Err(io::Error::other(format!("Raft log entry {start} has been purged")));
            }
            Ok(cache.entries(start..end, MAX_APPEND_BYTES))
        })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.read(|cache| cache.vote))
    }
}

impl RaftLogStorage<Group> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Group>, io::Error> {
        Ok(self.read(|cache| LogState {
            last_purged_log_id: cache.purged,
            last_log_id: cache.last_log_id(),
        }))
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.write_and_wait(|done| Write::Vote(*vote, done)).await?;
        self.change(|cache| cache.vote = Some(*vote));
        Ok(())
    }

    /// Updates the committed index in memory. It is persisted with the next append or by
    /// [`LogStore::persist_committed`]. A separate write would wake the writer twice per batch, and losing the index in
    /// a crash only means that fewer entries are replayed at startup.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.change(|cache| cache.committed = committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.read(|cache| cache.committed))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Group>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // Entries share their payload bytes, so the writer's copy only increments a reference count.
        let timer = self.start_timer();
        let entries: Vec<Entry> = entries.into_iter().collect();
        let committed = self.change(|cache| {
            cache.append(entries.iter().cloned())?;
            cache.persisted_committed = cache.committed;
            io::Result::Ok(cache.committed)
        })?;
        self.enqueue(Write::Append(entries, committed, callback, timer)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.change(|cache| cache.truncate_after(last_log_id.map(|last| last.index)));
        #[cfg(test)]
        crate::simulation::count("log truncated");
        self.write_and_wait(|done| Write::Truncate(last_log_id, done)).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.change(|cache| cache.purge(log_id));
        // Raft sends no heartbeat while it waits here, so a slow disk would cause an election. A purge that a crash
        // undoes does no harm.
        self.enqueue(Write::Purge(log_id)).await
    }
}

#[cfg(test)]
mod tests;
