//! The model of the database. Each method is one transaction.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use rand::rngs::StdRng;

use super::mutants::Rules;
use super::{AttemptId, Lines, NODES, Operation, Violation};
use crate::{Admission, Applicant, Holder, Position, TaskState};

const EXECUTIONS: usize = 8;
const OPERATIONS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Queued,
    Started(u32),
    Ended,
}

pub(super) struct Execution {
    pub(super) status: Status,
    pub(super) is_forced: bool,
    pub(super) owner: Option<usize>,
    /// The unfinished operations, each with the number of ticks after which it becomes ready.
    pub(super) unfinished: BTreeMap<usize, u32>,
}

#[derive(Clone, Copy)]
pub(super) struct Task {
    pub(super) node: usize,
    /// Absent while the task is only an offer.
    pub(super) attempt: Option<AttemptId>,
    /// The worker for which the attempt was leased.
    pub(super) incarnation: u32,
    pub(super) state: TaskState,
    pub(super) renewals: i64,
}

#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) node: usize,
    pub(super) operation: Operation,
    pub(super) renewals: i64,
}

#[derive(Clone, Default)]
pub(super) struct Version {
    pub(super) lines: Lines,
    pub(super) uploads: u32,
}

#[derive(Default)]
pub(super) struct Database {
    pub(super) executions: Vec<Execution>,
    pub(super) tasks: BTreeMap<Operation, Task>,
    pub(super) leases: BTreeMap<AttemptId, Lease>,
    pub(super) position: Position,
    pub(super) generation: i64,
    holder: Option<usize>,
    head: usize,
    /// Each object with the epoch in which it was stored.
    objects: BTreeMap<usize, (i64, Version)>,
    next_object: usize,
    /// The epoch and the marked object of each collection that has not swept yet.
    collections: BTreeSet<(i64, usize)>,
}

impl Database {
    pub(super) fn new(random: &mut StdRng) -> Self {
        let mut database = Self::default();
        database.head = database.store(Version::default());
        database.executions.resize_with(EXECUTIONS, || Execution {
            status: Status::Queued,
            is_forced: random.random_ratio(1, 6),
            owner: None,
            unfinished: (0..OPERATIONS)
                .map(|index| (index, random.random_range(0..40)))
                .collect(),
        });
        database
    }

    pub(super) fn start_queued(&mut self, now: u32) {
        let is_busy = self
            .executions
            .iter()
            .any(|execution| matches!(execution.status, Status::Started(_)));
        let next = self
            .executions
            .iter_mut()
            .find(|execution| execution.status == Status::Queued);
        if let Some(execution) = next.filter(|execution| execution.is_forced || !is_busy) {
            execution.status = Status::Started(now);
        }
    }

    pub(super) fn has_ended(&self, operation: Operation) -> bool {
        self.executions[operation.0].status == Status::Ended
    }

    pub(super) fn admission(&self, rules: &Rules, node: usize, operation: Operation) -> Admission {
        let holder = |lease: &Lease| Holder {
            node: NODES[lease.node].into(),
            is_same_execution: lease.operation.0 == operation.0,
            is_stopping: self.has_ended(lease.operation),
        };
        let applicant = Applicant {
            node: NODES[node],
            is_active: !self.has_ended(operation),
            is_forced: self.executions[operation.0].is_forced,
            is_spread: false,
        };
        (rules.admit)(applicant, &Vec::from_iter(self.leases.values().map(holder)))
    }

    pub(super) fn acquire(
        &mut self,
        rules: &Rules,
        node: usize,
        operation: Operation,
        attempt: AttemptId,
        is_step: bool,
    ) -> bool {
        // An engine step takes unused directories without a decision.
        let is_free = self.leases.is_empty() || !rules.step_checks_leases;
        let is_taken_by_step = is_step && is_free && !self.has_ended(operation);
        if !is_taken_by_step && self.admission(rules, node, operation) != Admission::Granted {
            self.tasks.remove(&operation);
            return false;
        }
        self.generation += i64::from(self.holder.replace(node) != Some(node));
        self.leases.insert(
            attempt,
            Lease {
                node,
                operation,
                renewals: 0,
            },
        );
        self.tasks
            .entry(operation)
            .and_modify(|task| task.attempt = Some(attempt));
        true
    }

    fn open_task(&mut self, attempt: AttemptId) -> Option<&mut Task> {
        self.tasks
            .values_mut()
            .find(|task| task.attempt == Some(attempt) && task.state == TaskState::Open)
    }

    /// Returns whether the attempt may continue.
    pub(super) fn renew(&mut self, rules: &Rules, operation: Operation, attempt: AttemptId) -> bool {
        let is_wanted = !self.has_ended(operation);
        if is_wanted || rules.renews_cancelled {
            self.leases.entry(attempt).and_modify(|lease| lease.renewals += 1);
        }
        let task = self.open_task(attempt).filter(|_| is_wanted);
        task.map(|task| task.renewals += 1).is_some()
    }

    /// Ends an attempt's lease, and closes its task. Returns whether the task was open.
    pub(super) fn reply(&mut self, attempt: AttemptId, state: TaskState) -> bool {
        self.leases.remove(&attempt);
        self.open_task(attempt).map(|task| task.state = state).is_some()
    }

    pub(super) fn head(&self) -> Result<&Version, Violation> {
        let (_, version) = self.objects.get(&self.head).ok_or(Violation::LostFiles)?;
        Ok(version)
    }

    pub(super) fn store(&mut self, version: Version) -> usize {
        self.next_object += 1;
        self.objects.insert(self.next_object, (self.position.epoch, version));
        self.next_object
    }

    pub(super) fn set_head(&mut self, object: usize) {
        self.head = object;
        self.position.revision += 1;
    }

    pub(super) fn mark(&mut self) {
        self.position.epoch += 1;
        self.collections.insert((self.position.epoch, self.head));
    }

    pub(super) fn sweep(&mut self, rules: &Rules) {
        if let Some((epoch, marked)) = self.collections.pop_last() {
            let oldest_valid = (rules.oldest_valid_epoch)(epoch);
            self.objects
                .retain(|object, (used, _)| *object == marked || *used >= oldest_valid);
        }
    }
}
