//! Storage format and object names of the records that hold changes to the cluster state.

use std::collections::BTreeMap;
use std::sync::Arc;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::consul::{KvEntry, KvWrite};
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::files::{Entry, FileEntry, FilePath};
use conclave_runtime::run_blocking;
use imbl::ordmap::DiffItem;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::selection::RestorePoint;
use crate::repository::{gunzip, gzip};
use crate::{BackupError, BackupRepository, TimelineRange};

const VERSION: u32 = 1;
/// Maximum decompressed size of a record. A record with a million files takes a tenth of this.
const RECORD_BYTES_MAX: u64 = 2 << 30;

/// An instant on the primary: the end of its flushed WAL, and its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) lsn: Lsn,
    pub(super) time: Timestamp,
}

/// Returns whether two reads of the state are so far apart that a change between them has no useful time. They are
/// half a second apart, unless the node is busy, hangs or has no quorum.
pub(super) fn is_interruption(after: Position, until: Position) -> bool {
    until.time.duration_since(after.time) > jiff::SignedDuration::from_secs(2)
}

/// The difference between two samples of the state. `None` stands for a deletion.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Change {
    /// A position at which no part of the change had been acknowledged yet.
    pub(super) after: Position,
    /// A position at which the change was complete.
    pub(super) until: Position,
    pub(super) files: Vec<(FilePath, Option<Entry>)>,
    pub(super) keys: Vec<(Arc<str>, Option<KvWrite>)>,
}

impl Change {
    /// Returns whether the change spans an interruption, within which the restore point lies.
    pub(super) fn is_uncertain_at(&self, point: RestorePoint) -> bool {
        is_interruption(self.after, self.until) && point.includes(self.after) && !point.includes(self.until)
    }

    pub(super) fn between(old: &ClusterState, new: &ClusterState, after: Position, until: Position) -> Self {
        let files = old
            .files()
            .live()
            .diff(new.files().live())
            .filter_map(|item| match item {
                DiffItem::Update { old, new } if old.1.entry == new.1.entry => None,
                DiffItem::Add(path, live) | DiffItem::Update { new: (path, live), .. } => {
                    Some((path.clone(), Some(live.entry.clone())))
                }
                DiffItem::Remove(path, _) => Some((path.clone(), None)),
            });
        let keys = old
            .consul()
            .kv()
            .entries()
            .diff(new.consul().kv().entries())
            .map(|item| match item {
                DiffItem::Add(key, entry) | DiffItem::Update { new: (key, entry), .. } => {
                    (Arc::clone(key), Some(to_kv_write(entry)))
                }
                DiffItem::Remove(key, _) => (Arc::clone(key), None),
            });
        Self {
            after,
            until,
            files: files.collect(),
            keys: keys.collect(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.files.len() + self.keys.len()
    }

    /// Returns the files whose contents the change needs.
    pub(super) fn contents(&self) -> impl Iterator<Item = (FilePath, FileEntry)> {
        let file = |(path, entry): &(FilePath, Option<Entry>)| Some((path.clone(), entry.as_ref()?.file()?.clone()));
        self.files.iter().filter_map(file)
    }
}

pub(super) fn to_kv_write(entry: &KvEntry) -> KvWrite {
    KvWrite {
        key: Arc::clone(&entry.key),
        value: entry.value.clone(),
        flags: entry.flags,
    }
}

/// The name of a record: `TIMELINE-NUMBER-LSN-MICROSECONDS.full` or `.changes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordName {
    pub(super) timeline: u32,
    /// Sequence number within the timeline, without gaps.
    pub(super) number: u64,
    /// A full record holds one change from the empty state. Other records continue the one before.
    pub(super) is_full: bool,
    /// For a full record, the end of its change. For other records, the position before which every change is archived.
    pub(super) position: Position,
}

impl RecordName {
    pub(super) fn order(&self) -> (u32, u64) {
        (self.timeline, self.number)
    }

    pub(super) fn object(&self, system_id: &str) -> String {
        let Position { lsn, time } = self.position;
        let kind = if self.is_full { "full" } else { "changes" };
        let (timeline, number) = self.order();
        format!(
            "{system_id}/state/{timeline:08X}-{number:012}-{:016X}-{}.{kind}",
            lsn.0,
            time.as_microsecond()
        )
    }

    fn parse(name: &str) -> Option<Self> {
        let (stem, kind) = name
            .split_once('.')
            .filter(|(_, kind)| ["full", "changes"].contains(kind))?;
        let mut fields = stem.splitn(4, '-');
        Some(Self {
            timeline: u32::from_str_radix(fields.next()?, 16).ok()?,
            number: fields.next()?.parse().ok()?,
            is_full: kind == "full",
            position: Position {
                lsn: Lsn(u64::from_str_radix(fields.next()?, 16).ok()?),
                time: Timestamp::from_microsecond(fields.next()?.parse().ok()?).ok()?,
            },
        })
    }
}

/// A record is gzipped MessagePack with field names.
#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    changes: Vec<Change>,
}

#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

fn decode(stored: &[u8]) -> std::io::Result<Vec<Change>> {
    let plain = gunzip(stored, RECORD_BYTES_MAX)?;
    let Versioned { version } = rmp_serde::from_slice(&plain).map_err(std::io::Error::other)?;
    if version > VERSION {
        return Err(std::io::Error::other(format!(
            "a newer conclave wrote it in format {version}"
        )));
    }
    Ok(rmp_serde::from_slice::<Record>(&plain)
        .map_err(std::io::Error::other)?
        .changes)
}

impl BackupRepository {
    /// Returns the records of a database, oldest first.
    pub(super) async fn records(&self, system_id: &str) -> Result<Vec<RecordName>, BackupError> {
        let objects = self.list(&format!("{system_id}/state")).await?;
        let names = objects.iter().filter_map(|object| RecordName::parse(&object.name));
        Ok(names
            .map(|name| (name.order(), name))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect())
    }

    /// Returns the times of each timeline's first and last record. The primary writes one for each WAL segment.
    pub(crate) async fn timeline_ranges(&self, system_id: &str) -> Result<BTreeMap<u32, TimelineRange>, BackupError> {
        let mut ranges = BTreeMap::new();
        for name in self.records(system_id).await? {
            let time = name.position.time;
            let range = ranges.entry(name.timeline).or_insert(TimelineRange {
                from: time,
                until: time,
            });
            // The clock may have been ahead when the timeline began.
            range.from = range.from.min(time);
            range.until = time;
        }
        Ok(ranges)
    }

    pub(super) async fn put_record(
        &self,
        system_id: &str,
        name: &RecordName,
        changes: Vec<Change>,
    ) -> Result<(), BackupError> {
        let object = name.object(system_id);
        let record = Record {
            version: VERSION,
            changes,
        };
        let packed =
            run_blocking(move || gzip(&rmp_serde::to_vec_named(&record).map_err(std::io::Error::other)?)).await;
        self.put_immutable(&object, packed.map_err(BackupError::file("encode", &object))?.into())
            .await
    }

    pub(super) async fn record(&self, system_id: &str, name: &RecordName) -> Result<Vec<Change>, BackupError> {
        let object = name.object(system_id);
        let stored = self.get_required(&object).await?;
        run_blocking(move || decode(&stored))
            .await
            .map_err(|error| BackupError::Damaged {
                what: object,
                reason: error.to_string(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_name_format_is_stable() {
        let text = "0000000A-000000000007-0000000003000028-1767225600000001.changes";
        let name = RecordName::parse(text).unwrap();
        assert_eq!(
            (name.order(), name.is_full, name.position.lsn),
            ((10, 7), false, Lsn(0x300_0028))
        );
        assert_eq!(name.object("9"), format!("9/state/{text}"));
        assert_eq!(RecordName::parse(&format!("{text}#1")), None);
    }

    #[test]
    fn a_newer_or_damaged_record_is_an_error() {
        let encode = |version| {
            gzip(
                &rmp_serde::to_vec_named(&Record {
                    version,
                    changes: Vec::new(),
                })
                .unwrap(),
            )
            .unwrap()
        };
        assert_eq!(decode(&encode(VERSION)).unwrap(), []);
        assert!(
            decode(&encode(VERSION + 1))
                .unwrap_err()
                .to_string()
                .contains("newer conclave")
        );
        assert!(decode(&encode(VERSION)[..20]).is_err());
    }
}
