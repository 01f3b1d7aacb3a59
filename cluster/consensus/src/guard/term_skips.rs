//! Records in the cluster state where the Raft log has skipped terms.
//!
//! A majority that continues without having heard from every voter skips many terms. Its entries can then neither be
//! mistaken for those of the silent voter, nor lose an election to them. The record shows that voter where its history
//! ended, even after the log has been compacted.

use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::RAFT_TERM_SKIPS;
use conclave_proto::consensus as proto;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};

use super::{ProcessId, Protection};
use crate::Consensus;

/// The minimum number of skipped terms. It must exceed the number of elections that a lagging node can have missed.
pub(super) const MIN_SKIP: u64 = 1000;
const MAX_RECORDS: usize = 16;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the number of terms to skip. It is random, so that two starts from the same image use different terms.
pub(super) fn skip_length(process: ProcessId) -> u64 {
    MIN_SKIP + process % MIN_SKIP
}

/// Returns whether, between these terms, a majority has continued without having heard from every voter.
pub fn has_skipped_terms(earlier: u64, later: u64) -> bool {
    // That majority may have missed some of the elections before `earlier`.
    later >= earlier + MIN_SKIP / 2
}

/// Returns the first entry after each recorded skip.
pub(super) fn recorded(state: &ClusterState) -> Vec<proto::LogId> {
    let skips = state.setting_or_default(&RAFT_TERM_SKIPS);
    skips
        .into_iter()
        .map(|(term, index)| proto::LogId { term, index })
        .collect()
}

pub(crate) fn start(consensus: Consensus, tasks: &Tasks) {
    // The membership job waits on the leadership channel. Tokio wakes the waiters of one channel in a random order, so
    // a second waiter in this crate would make the simulations irreproducible.
    let leadership = consensus.leadership();
    let is_leader = Condition::poll(LEADERSHIP_POLL_INTERVAL, move || leadership.borrow().is_leader);
    let job = Job::new("raft term skips").every(CHECK_INTERVAL).only_while(is_leader);
    let recorder = SkipRecorder {
        consensus,
        checked_term: None,
    };
    tasks.spawn_job(job, recorder);
}

struct SkipRecorder {
    consensus: Consensus,
    checked_term: Option<u64>,
}

impl Work for SkipRecorder {
    async fn round(&mut self) -> RoundResult {
        let term = self.consensus.leadership.borrow().term;
        if self.checked_term == Some(term) || !Protection::SkipRecords.is_enabled() {
            return Ok(Round::Done);
        }
        let stored = self.consensus.latest_state().setting_or_default(&RAFT_TERM_SKIPS);
        let mut skips = stored.clone();
        for first in self.consensus.guard.log.committed_term_skips(MIN_SKIP) {
            skips.insert((first.leader_id.term, first.index));
        }
        while skips.len() > MAX_RECORDS {
            skips.pop_first();
        }
        if skips != stored {
            self.consensus.propose(RAFT_TERM_SKIPS.put(&skips)).await?;
        }
        self.checked_term = Some(term);
        Ok(Round::Done)
    }
}
