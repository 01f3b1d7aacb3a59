//! Models the WAL of all nodes as one tree of records. Each node's WAL is the path from one record to the root.

use conclave_cluster_state::database::Lsn;
use conclave_status::details::WalPosition;

/// Size of a record in bytes. It is greater than one so that a torn record also has a length.
const RECORD_BYTES: u64 = 10;

/// A WAL record, identified by its index in the tree. A node's WAL is identified by its last record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Record(u32);

struct Entry {
    parent: Record,
    depth: u32,
    timeline: u32,
}

/// The tree of all records.
pub(super) struct Wal(Vec<Entry>);

impl Wal {
    /// The root record, at which every WAL starts.
    pub(super) const ROOT: Record = Record(0);

    pub(super) fn new() -> Self {
        Self(vec![Entry {
            parent: Self::ROOT,
            depth: 1,
            timeline: 1,
        }])
    }

    fn entry(&self, record: Record) -> &Entry {
        &self.0[record.0 as usize]
    }

    pub(super) fn append(&mut self, log: Record, timeline: u32) -> Record {
        let depth = self.entry(log).depth + 1;
        self.0.push(Entry {
            parent: log,
            depth,
            timeline,
        });
        Record(self.0.len() as u32 - 1)
    }

    pub(super) fn lsn(&self, log: Record) -> Lsn {
        Lsn(u64::from(self.entry(log).depth) * RECORD_BYTES)
    }

    pub(super) fn timeline(&self, log: Record) -> u32 {
        self.entry(log).timeline
    }

    pub(super) fn position(&self, log: Record) -> WalPosition {
        WalPosition {
            timeline: self.timeline(log),
            lsn: self.lsn(log),
        }
    }

    /// Returns the position at which each timeline of `log` begins, oldest first.
    pub(super) fn starts(&self, log: Record) -> Vec<WalPosition> {
        let mut starts = Vec::new();
        let mut at = log;
        while self.timeline(at) > 1 {
            let timeline = self.timeline(at);
            at = self.entry(at).parent;
            if self.timeline(at) != timeline {
                starts.push(WalPosition {
                    timeline,
                    lsn: self.lsn(at),
                });
            }
        }
        starts.push(WalPosition {
            timeline: 1,
            lsn: Lsn(0),
        });
        starts.reverse();
        starts
    }

    /// Identifies the record of `log` that ends at `end`, if there is one.
    pub(super) fn checksum(&self, log: Record, end: Lsn) -> Option<u64> {
        let depth = (end.0 / RECORD_BYTES).max(1);
        let record = self.truncate_to(log, depth as u32);
        (self.lsn(record) == end).then_some(record.0.into())
    }

    /// Returns the prefix of `log` that has at most `depth` records.
    pub(super) fn truncate_to(&self, log: Record, depth: u32) -> Record {
        let mut at = log;
        while self.entry(at).depth > depth {
            at = self.entry(at).parent;
        }
        at
    }

    /// Returns whether `log` contains the record.
    pub(super) fn contains(&self, log: Record, record: Record) -> bool {
        self.truncate_to(log, self.entry(record).depth) == record
    }

    /// Returns the longest common prefix of `log` and `other`.
    pub(super) fn common_prefix(&self, log: Record, other: Record) -> Record {
        let depth = self.entry(log).depth.min(self.entry(other).depth);
        let mut a = self.truncate_to(log, depth);
        let mut b = self.truncate_to(other, depth);
        while a != b {
            (a, b) = (self.entry(a).parent, self.entry(b).parent);
        }
        a
    }

    /// Returns the record of `log` that is `count` records after the end of `prefix`, or its last record if it is
    /// shorter.
    pub(super) fn advance(&self, prefix: Record, log: Record, count: u32) -> Record {
        self.truncate_to(log, self.entry(prefix).depth + count)
    }
}
