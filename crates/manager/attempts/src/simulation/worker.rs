//! The model of a worker: its processes, their leases, and the commits of their directory.

use super::database::Version;
use super::{AttemptId, Checked, Lines, NODES, Operation, TICK, Violation, World, require};
use crate::{CommitVerdict, Delivery, FileState, LeaseTimes, Position, TaskState};

/// A cancelled process may keep writing for 5 s.
const KILL_TICKS: u32 = 20;
/// The manager kills a worker that has hung for 10 s.
const WATCHDOG_TICKS: u32 = 40;
/// A large upload takes longer than a lease.
const SLOW_UPLOAD_TICKS: u32 = 60;

#[derive(Default)]
pub(super) struct Attempt {
    pub(super) id: AttemptId,
    pub(super) operation: Operation,
    pub(super) has_begun: bool,
    pub(super) renewed_at: u32,
    /// Set when the processes have ended.
    pub(super) result: Option<TaskState>,
    remaining_ticks: u32,
    is_suspended: bool,
    is_cancelled: bool,
    written: Lines,
}

/// A version that is stored but not committed.
pub(super) struct Proposal {
    attempt: AttemptId,
    is_final: bool,
    uploaded_at: u32,
    base: Position,
    object: usize,
    lines: Lines,
}

impl Attempt {
    pub(super) fn new(id: AttemptId, operation: Operation, remaining_ticks: u32, renewed_at: u32) -> Self {
        Self {
            id,
            operation,
            remaining_ticks,
            renewed_at,
            ..Self::default()
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.has_begun && self.result.is_none() && !self.is_suspended
    }
}

impl World {
    pub(super) fn step_worker(&mut self, node: usize) -> Checked {
        self.watch_worker(node);
        let is_reachable = self.is_connected(node) && (0..NODES.len()).any(|other| self.has_live_manager(other));
        let mut attempts = std::mem::take(&mut self.nodes[node].attempts);
        for attempt in attempts.iter_mut().filter(|attempt| attempt.has_begun) {
            self.keep_lease(node, attempt, is_reachable);
            self.run_processes(node, attempt);
        }
        self.nodes[node].attempts = attempts;
        let is_uploading = self.nodes[node]
            .proposal
            .as_ref()
            .is_some_and(|proposal| self.now < proposal.uploaded_at);
        if !is_reachable || is_uploading || self.one_in(2) {
            return Ok(());
        }
        match self.nodes[node].proposal.take() {
            Some(proposal) => self.commit(node, proposal),
            None => self.propose(node),
        }
    }

    /// Nothing can stop the processes of a node whose worker hangs while its manager is lost, so the model excludes
    /// that.
    fn watch_worker(&mut self, index: usize) {
        let has_manager = self.has_live_manager(index);
        let node = &mut self.nodes[index];
        node.worker_hung_since.take_if(|_| !has_manager);
        if node
            .worker_hung_since
            .take_if(|since| self.now - *since > WATCHDOG_TICKS)
            .is_some()
        {
            for attempt in node.attempts.iter_mut().filter(|attempt| attempt.has_begun) {
                attempt.result.get_or_insert(TaskState::Interrupted);
                self.lost.insert(attempt.id);
            }
        }
    }

    fn keep_lease(&mut self, node: usize, attempt: &mut Attempt, is_reachable: bool) {
        // While the worker hangs, its manager renews the lease.
        let is_hung = self.nodes[node].worker_hung_since.is_some();
        if is_reachable && self.now.is_multiple_of(4) {
            let may_continue = self.database.renew(&self.rules, attempt.operation, attempt.id);
            if !is_hung {
                attempt.renewed_at = self.now;
                attempt.is_cancelled |= !may_continue;
            }
        }
        let since_renewal = TICK * (self.now - attempt.renewed_at);
        if since_renewal >= LeaseTimes::scaled(1).duration {
            self.lost.insert(attempt.id);
        }
        if attempt.is_cancelled {
            attempt.remaining_ticks = attempt.remaining_ticks.min(KILL_TICKS);
        } else if !is_hung {
            attempt.is_suspended = self.rules.times.must_suspend(since_renewal, NODES.len());
        }
    }

    fn run_processes(&mut self, node: usize, attempt: &mut Attempt) {
        if attempt.result.is_some() || (attempt.is_suspended && !attempt.is_cancelled) {
            return;
        }
        attempt.remaining_ticks -= 1;
        if !attempt.is_suspended && self.one_in(10) {
            attempt.written.insert((attempt.id, self.now));
            self.nodes[node].disk.insert((attempt.id, self.now));
        }
        if attempt.remaining_ticks == 0 {
            attempt.result = Some(if attempt.is_cancelled {
                TaskState::Interrupted
            } else {
                TaskState::Finished
            });
        }
    }

    /// Starts the final commit of an attempt that has ended, or sometimes a checkpoint.
    fn propose(&mut self, index: usize) -> Checked {
        let uploaded_at = self.now + if self.one_in(8) { SLOW_UPLOAD_TICKS } else { 0 };
        let is_checkpoint_due = self.has_live_manager(index) && self.one_in(10);
        let node = &mut self.nodes[index];
        let ended = node.attempts.iter().find(|attempt| attempt.result.is_some());
        let running = node
            .attempts
            .iter()
            .rfind(|attempt| attempt.has_begun && is_checkpoint_due);
        let Some(attempt) = ended.or(running).map(|attempt| attempt.id) else {
            return Ok(());
        };
        let is_final = ended.is_some();
        if node.disk == node.baseline {
            return self.deliver(index, attempt, FileState::Stored);
        }
        let lines = node.disk.clone();
        let version = Version {
            lines: lines.clone(),
            uploads: self.database.head()?.uploads,
        };
        let base = self.database.position;
        node.proposal = Some(Proposal {
            attempt,
            is_final,
            uploaded_at,
            base,
            object: self.database.store(version),
            lines,
        });
        self.deliver(index, attempt, FileState::Pending)
    }

    fn commit(&mut self, node: usize, proposal: Proposal) -> Checked {
        let has_lease = self.database.leases.contains_key(&proposal.attempt);
        let files = match (self.rules.check_commit)(has_lease, proposal.base, self.database.position) {
            CommitVerdict::Accepted => {
                self.database.set_head(proposal.object);
                self.nodes[node].baseline = proposal.lines;
                FileState::Stored
            }
            CommitVerdict::Fenced => FileState::Fenced,
            CommitVerdict::Outdated | CommitVerdict::Expired => FileState::Pending,
        };
        match proposal.is_final {
            true => self.deliver(node, proposal.attempt, files),
            false => Ok(()),
        }
    }

    fn deliver(&mut self, node: usize, id: AttemptId, files: FileState) -> Checked {
        if (self.rules.delivery)(files) == Delivery::Wait {
            return Ok(());
        }
        let attempts = &mut self.nodes[node].attempts;
        let Some(attempt) = attempts
            .extract_if(.., |one| one.id == id && one.result.is_some())
            .next()
        else {
            return Ok(());
        };
        if self.database.reply(id, attempt.result.unwrap()) {
            self.acknowledged.extend(attempt.written);
            return Ok(());
        }
        // Only the loss of its worker may cost an attempt its files, also if it was cancelled.
        require(
            files == FileState::Stored || self.lost.contains(&id),
            Violation::LostFiles,
        )
    }
}
