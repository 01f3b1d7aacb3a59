//! In-memory copy of the Raft log. It holds all entries that have not been purged, without gaps.

use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, RangeBounds};

use openraft::EntryPayload;

use crate::types::{Entry, LogId, Vote};

/// Approximate memory overhead of an entry, excluding its payload.
const ENTRY_OVERHEAD_BYTES: usize = 96;

pub(super) struct Cache {
    entries: VecDeque<Entry>,
    bytes: u64,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The committed index that has been written to disk or queued for writing.
    pub(super) persisted_committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
}

/// Size of the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogSize {
    /// Number of entries.
    pub(crate) entries: u64,
    /// Approximate memory usage of the entries.
    pub(crate) bytes: u64,
}

fn bytes_of(entry: &Entry) -> u64 {
    let payload = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    (payload + ENTRY_OVERHEAD_BYTES) as u64
}

impl Cache {
    pub(super) fn new(vote: Option<Vote>, committed: Option<LogId>, purged: Option<LogId>) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            vote,
            committed,
            persisted_committed: committed,
            purged,
        }
    }

    /// Returns the index of the first entry, or the index that it would have if the log is empty.
    pub(super) fn first_index(&self) -> u64 {
        match (self.entries.front(), self.purged) {
            (Some(entry), _) => entry.log_id.index,
            (None, Some(purged)) => purged.index + 1,
            (None, None) => 0,
        }
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.log_id).or(self.purged)
    }

    pub(super) fn committed_term_skips(&self, min_terms: u64) -> Vec<LogId> {
        let log_ids = self
            .purged
            .into_iter()
            .chain(self.entries.iter().map(|entry| entry.log_id));
        let mut skips = Vec::new();
        for (previous, next) in log_ids.clone().zip(log_ids.skip(1)) {
            if next.leader_id.term >= previous.leader_id.term + min_terms && Some(next) <= self.committed {
                skips.push(next);
            }
        }
        skips
    }

    pub(super) fn size(&self) -> LogSize {
        LogSize {
            entries: self.entries.len() as u64,
            bytes: self.bytes,
        }
    }

    /// Returns the entries in `range`, stopping once their size reaches `bytes_max`. At least one entry is returned if
    /// the range has any.
    pub(super) fn entries(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> Vec<Entry> {
        let first_index = self.first_index();
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => first_index,
        };
        let until = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let skipped = usize::try_from(from.saturating_sub(first_index)).unwrap_or(usize::MAX);
        let mut bytes = 0;
        self.entries
            .iter()
            .skip(skipped)
            .take_while(|entry| {
                let fits = bytes == 0 || bytes < bytes_max;
                bytes += usize::try_from(bytes_of(entry)).unwrap_or(usize::MAX);
                fits && entry.log_id.index < until
            })
            .cloned()
            .collect()
    }

    /// Appends entries. Fails if they do not directly follow the last entry.
    pub(super) fn append(&mut self, entries: impl Iterator<Item = Entry>) -> io::Result<()> {
        for entry in entries {
            if let Some(last) = self.last_log_id()
                && entry.log_id.index != last.index + 1
            {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("entry {} does not follow entry {}", entry.log_id.index, last.index),
                ));
            }
            self.bytes += bytes_of(&entry);
            self.entries.push_back(entry);
        }
        Ok(())
    }

    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        while let Some(entry) = self.entries.back() {
            if last.is_some_and(|last| entry.log_id.index <= last) {
                break;
            }
            self.bytes -= bytes_of(entry);
            self.entries.pop_back();
        }
    }

    pub(super) fn purge(&mut self, log_id: LogId) {
        while let Some(entry) = self.entries.front() {
            if entry.log_id.index > log_id.index {
                break;
            }
            self.bytes -= bytes_of(entry);
            self.entries.pop_front();
        }
        self.purged = self.purged.max(Some(log_id));
        if self.entries.is_empty() {
            self.entries.shrink_to(1024);
        }
    }

    pub(super) fn purge_point(&self, entries: u64, bytes: u64) -> Option<u64> {
        let mut surplus_bytes = self.bytes.saturating_sub(bytes);
        let mut surplus = (self.entries.len() as u64).saturating_sub(entries);
        let mut point = None;
        for entry in &self.entries {
            if surplus == 0 && surplus_bytes == 0 {
                break;
            }
            surplus = surplus.saturating_sub(1);
            surplus_bytes = surplus_bytes.saturating_sub(bytes_of(entry));
            point = Some(entry.log_id.index);
        }
        point
    }
}
