//! Decides whether a primary's WAL contains a standby's WAL. This module does no I/O.
//!
//! PostgreSQL compares only timelines and positions. A node whose disk went back in time writes different WAL at the
//! same positions, and can even start a timeline twice, so the drivers also compare a checksum of the WAL itself.

use conclave_cluster_state::database::Lsn;
use conclave_status::details::WalPosition;
use serde::{Deserialize, Serialize};

/// A standby's description of its WAL.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CompareRequest {
    /// The position at which each of its timelines begins, oldest first.
    pub(crate) starts: Vec<WalPosition>,
    end: WalPosition,
}

/// The primary's description of its own WAL.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CompareResponse {
    pub(crate) system_id: String,
    /// A recent end of the primary's WAL.
    pub(crate) end: WalPosition,
    /// The result of [`CompareRequest::shared_end`].
    pub(crate) shared_end: Option<WalPosition>,
    /// The checksum of the WAL just before `shared_end`, if the primary has that WAL.
    pub(crate) checksum: Option<u64>,
    pub(crate) acknowledged: Option<WalPosition>,
}

/// The relation of a standby's WAL to the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalRelation {
    /// The primary's WAL continues it. Only such a standby may stream.
    Contained,
    /// It continues past the point at which the timelines separate, and is equal before that point.
    Branched,
    /// It has records on the primary's own timeline that the primary lacks, so the primary has gone back in time.
    Ahead,
    /// It differs, and the timelines do not prove from which position. `pg_rewind` could miss changed pages.
    Conflicting,
    /// It belongs to a database with another system identifier.
    OtherDatabase,
}

impl CompareRequest {
    /// Describes the WAL up to `end`. A timeline that has no record before `end` does not count.
    pub(crate) fn new(mut starts: Vec<WalPosition>, end: WalPosition) -> Self {
        starts.retain(|start| start.timeline <= end.timeline && (start.lsn < end.lsn || start.lsn == Lsn(0)));
        let timeline = starts.last().map_or(end.timeline, |start| start.timeline);
        let end = WalPosition { timeline, ..end };
        Self { starts, end }
    }

    /// Returns whether the standby's WAL ends at or before `limit`.
    pub(crate) fn ends_by(&self, limit: WalPosition) -> bool {
        self.end.timeline <= limit.timeline && self.end.lsn <= limit.lsn
    }

    /// Returns the position up to which both nodes have the same timelines, or `None` if they use one number for two
    /// different timelines.
    pub(crate) fn shared_end(&self, primary_starts: &[WalPosition]) -> Option<WalPosition> {
        let pairs = self.starts.iter().zip(primary_starts);
        let count = pairs.take_while(|(own, primary)| own == primary).count();
        let (shared, own_rest) = self.starts.split_at(count);
        let primary_rest = &primary_starts[count..];
        let is_reused = |own: &WalPosition| primary_rest.iter().any(|start| start.timeline == own.timeline);
        if own_rest.iter().any(is_reused) {
            return None;
        }
        let own_end = own_rest.first().unwrap_or(&self.end).lsn;
        let primary_end = primary_rest.first().map_or(own_end, |start| start.lsn);
        Some(WalPosition {
            timeline: shared.last()?.timeline,
            lsn: own_end.min(primary_end),
        })
    }

    /// Interprets the response. `own_checksum` covers the standby's WAL just before the response's `shared_end`.
    pub(crate) fn relation(&self, response: &CompareResponse, own_checksum: Option<u64>) -> WalRelation {
        let Some(shared_end) = response.shared_end else {
            return WalRelation::Conflicting;
        };
        let checksums = response.checksum.zip(own_checksum);
        let differs = match checksums {
            Some((primary, own)) => primary != own,
            None => response.checksum.is_none() && shared_end.lsn > response.end.lsn,
        };
        if differs && shared_end.timeline == response.end.timeline {
            WalRelation::Ahead
        } else if differs {
            WalRelation::Conflicting
        } else if shared_end == self.end {
            WalRelation::Contained
        } else if checksums.is_some() {
            WalRelation::Branched
        } else {
            WalRelation::Conflicting
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(timeline: u32, lsn: u64) -> WalPosition {
        let lsn = Lsn(lsn);
        WalPosition { timeline, lsn }
    }

    #[test]
    fn equal_timelines_do_not_prove_equal_wal() {
        let primary_starts = [at(1, 0), at(3, 100)];
        let equal = Some(7);
        let other = Some(8);
        let cases = [
            (None, at(1, 100), equal, WalRelation::Contained),
            (None, at(1, 50), None, WalRelation::Contained),
            (None, at(1, 50), other, WalRelation::Conflicting),
            (None, at(1, 150), equal, WalRelation::Branched),
            (None, at(1, 150), other, WalRelation::Conflicting),
            (None, at(1, 150), None, WalRelation::Conflicting),
            (Some(at(2, 90)), at(2, 90), equal, WalRelation::Contained),
            (Some(at(2, 90)), at(2, 95), equal, WalRelation::Branched),
            (Some(at(3, 90)), at(3, 150), equal, WalRelation::Conflicting),
            (Some(at(3, 100)), at(3, 150), other, WalRelation::Ahead),
            (Some(at(3, 100)), at(3, 250), None, WalRelation::Ahead),
            (Some(at(3, 100)), at(3, 250), equal, WalRelation::Contained),
        ];
        for (second_start, end, checksum, expected) in cases {
            let starts = std::iter::once(at(1, 0)).chain(second_start).collect();
            let request = CompareRequest::new(starts, end);
            let response = CompareResponse {
                system_id: "7".into(),
                end: at(3, 200),
                shared_end: request.shared_end(&primary_starts),
                checksum,
                acknowledged: None,
            };
            assert_eq!(request.relation(&response, equal), expected, "{request:?} {response:?}");
        }
    }
}
