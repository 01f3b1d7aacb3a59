//! Measures packet loss from the gaps in the numbers of a peer's datagrams. This module does no I/O.
//!
//! A busy peer sends its datagrams late, but skips no number, so it causes no loss.

use std::collections::BTreeSet;

/// The number of received datagrams that are measured, which take about a minute.
const WINDOW: usize = 240;
/// A longer gap is a partition, or an overflow of the receive buffer while this node was frozen.
const MAX_GAP: u64 = 3;
/// The loss is reported from this number of separate gaps, which is 2 % of the window.
const GAPS_TO_REPORT: usize = 5;
/// The report ends at this number of gaps.
const GAPS_TO_CLEAR: usize = 1;

/// The recent loss of the datagrams of one incarnation of a peer.
#[derive(Debug, Default)]
pub(crate) struct LossMeter {
    /// The highest numbers that have arrived. A reordered datagram closes its gap.
    received: BTreeSet<u64>,
    is_significant: bool,
}

impl LossMeter {
    /// Records a received datagram. Duplicates and heartbeats over TCP, whose number is 0, have no effect.
    pub(crate) fn record(&mut self, number: u64) {
        if number == 0 {
            return;
        }
        self.received.insert(number);
        if self.received.len() > WINDOW {
            self.received.pop_first();
        }
        let gap_count = self.gaps().filter(|gap| *gap > 0).count();
        self.is_significant = gap_count >= GAPS_TO_REPORT || (self.is_significant && gap_count > GAPS_TO_CLEAR);
    }

    /// Returns the number of datagrams that were lost before each received one.
    fn gaps(&self) -> impl Iterator<Item = u64> {
        let neighbours = self.received.iter().zip(self.received.iter().skip(1));
        let gaps = neighbours.map(|(earlier, later)| later - earlier - 1);
        gaps.filter(|gap| *gap <= MAX_GAP)
    }

    pub(crate) fn has_datagrams(&self) -> bool {
        !self.received.is_empty()
    }

    pub(crate) fn percent(&self) -> Option<u64> {
        let lost: u64 = self.gaps().sum();
        let sent = lost + self.gaps().count() as u64;
        (lost * 100).checked_div(sent)
    }

    pub(crate) fn is_significant(&self) -> bool {
        self.is_significant
    }
}
