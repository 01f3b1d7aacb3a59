//! Decides from the results of probes which peers are unreachable, and whether the leader fails to replicate. This
//! module does no I/O.
//!
//! A node blames a peer only while its own probes reach a majority. That shows that the fault is not its own, and that
//! it could do better as the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use tokio::time::Instant;

use super::probe::Position;
use crate::rpc::CALL_TIMEOUT;
use crate::types::{LogId, Vote};

/// How long a leader may have uncommitted entries of which none arrives.
const STALL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// The timeout grows by this factor with each leader that has stalled, because replacing it evidently did not help.
const STALL_BACKOFF_FACTOR: u32 = 4;
/// A stalled leader counts towards the backoff for this long.
const STALL_MEMORY: Duration = Duration::from_secs(1800);

#[derive(Default)]
pub(super) struct Links {
    /// Whether any leader has sent a request to this process.
    pub(super) has_heard_leader: bool,
    had_majority: bool,
    /// The start of the first failed probe and the end of the last one, for each peer whose last probe failed.
    failures: BTreeMap<u64, (Instant, Instant)>,
    /// The peers that have restarted during the current round.
    restarted: BTreeSet<u64>,
}

impl Links {
    pub(super) fn record_restart(&mut self, node: u64) {
        self.failures.remove(&node);
        self.restarted.insert(node);
    }

    pub(super) fn begin_round(&mut self) {
        self.restarted.clear();
    }

    pub(super) fn end_round(&mut self, failed: &BTreeSet<u64>, has_majority: bool, started: Instant, ended: Instant) {
        // The first round after an outage does not count either, because links recover at different moments.
        let is_conclusive = has_majority && self.had_majority;
        self.had_majority = has_majority;
        if !is_conclusive {
            return self.failures.clear();
        }
        self.failures.retain(|node, _| failed.contains(node));
        for node in failed.difference(&self.restarted) {
            let (_, last) = self.failures.entry(*node).or_insert((started, ended));
            *last = ended;
        }
    }

    pub(super) fn unreachable(&self) -> BTreeSet<u64> {
        let failures = self.failures.iter();
        let lasting = failures.filter(|(_, (first, last))| *last - *first >= CALL_TIMEOUT.get());
        lasting.map(|(node, _)| *node).collect()
    }
}

/// The facts that stay the same while replication is stalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stall {
    leader: Vote,
    committed: Option<LogId>,
    own_last: Option<LogId>,
}

/// Detects a leader that responds, but whose entries neither commit nor arrive. An entry counts as arrived before it is
/// on disk, so slow disks are not blamed on the leader.
#[derive(Default)]
pub(super) struct StallDetector {
    current: Option<(Stall, Instant)>,
    /// The time at which the leader of each term was last found stalled.
    stalled_terms: BTreeMap<u64, Instant>,
}

impl StallDetector {
    /// Returns whether a stall has begun. It may still be too short to count.
    pub(super) fn is_suspicious(&self) -> bool {
        self.current.is_some()
    }

    /// Takes the leader's response to a probe, if there was one, and returns whether the leader has stalled.
    pub(super) fn update(
        &mut self,
        leader: Vote,
        position: Option<&Position>,
        own_last: Option<LogId>,
        now: Instant,
    ) -> bool {
        let previous = self.current.take();
        let is_waiting = |position: &&Position| position.last > position.committed && own_last <= position.committed;
        let Some(position) = position.filter(is_waiting) else {
            return false;
        };
        let stall = Stall {
            leader,
            committed: position.committed,
            own_last,
        };
        let since = match previous {
            Some((earlier, since)) if earlier == stall => since,
            _ => now,
        };
        self.current = Some((stall, since));
        self.stalled_terms.retain(|_, at| now - *at < STALL_MEMORY);
        let earlier_terms = self.stalled_terms.range(..leader.leader_id.term);
        let timeout = earlier_terms.fold(STALL_TIMEOUT.get(), |timeout, _| timeout * STALL_BACKOFF_FACTOR);
        if now - since < timeout {
            return false;
        }
        self.stalled_terms.insert(leader.leader_id.term, now);
        true
    }
}
