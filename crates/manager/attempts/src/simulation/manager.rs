//! The model of a manager: it claims executions, follows their tasks, and starts the tasks of its node.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::Rng;

use super::database::{Status, Task};
use super::worker::Attempt;
use super::{Checked, NODES, Operation, TICK, Violation, World, require};
use crate::{Admission, OwnerStep, TaskState, claimant};

impl World {
    pub(super) fn step_manager(&mut self, node: usize) -> Checked {
        if !self.has_live_manager(node) || self.one_in(4) {
            return Ok(());
        }
        self.take_offers(node);
        self.begin_attempts(node)?;
        let gap = TICK * (self.now - std::mem::replace(&mut self.nodes[node].last_read, self.now));
        let mut followed = BTreeSet::new();
        let mut is_waiting = false;
        for index in 0..self.database.executions.len() {
            for operation in self.ready_operations(node, index) {
                match self.database.tasks.get(&operation).copied() {
                    None => is_waiting |= !self.place(node, operation),
                    Some(task) => {
                        followed.insert((operation, task.attempt));
                        self.follow(node, operation, task, gap);
                    }
                }
            }
        }
        self.nodes[node].task_watches.retain(|task, _| followed.contains(task));
        match is_waiting {
            true => self.revoke_expired_leases(node, gap),
            false => self.nodes[node].lease_watches.clear(),
        }
        Ok(())
    }

    /// Claims or ends an execution if that is due. Returns the operations to run if this node owns it.
    fn ready_operations(&mut self, node: usize, index: usize) -> Vec<Operation> {
        let Status::Started(start) = self.database.executions[index].status else {
            return Vec::new();
        };
        let is_available = |other: &usize| self.has_live_manager(*other) && self.now >= self.nodes[*other].drained;
        let available = Vec::from_iter(
            (0..NODES.len())
                .filter(is_available)
                .map(|other| NODES[other].to_owned()),
        );
        let assigned = available.iter().cycle().nth(index).map(String::as_str);
        let holder = self.database.leases.values().next().map(|lease| NODES[lease.node]);
        let claimed = (claimant(holder, assigned, &available) == Some(NODES[node])).then_some(node);
        let owner = self.database.executions[index].owner.filter(is_available).or(claimed);
        let execution = &mut self.database.executions[index];
        execution.owner = owner;
        if owner != Some(node) {
            return Vec::new();
        }
        if execution.unfinished.is_empty() {
            execution.status = Status::Ended;
        }
        let ready = execution
            .unfinished
            .iter()
            .filter(|(_, delay)| start + **delay <= self.now);
        ready.map(|(operation, _)| (index, *operation)).collect()
    }

    /// Leases an operation, or offers it to a node. Returns false if it must wait.
    fn place(&mut self, node: usize, operation: Operation) -> bool {
        // If a slot is free, the step that starts the operation also creates its lease.
        if self.one_in(2) && self.lease(node, operation, true) {
            return true;
        }
        let target = match self.database.admission(&self.rules, node, operation) {
            Admission::Granted => Some(node),
            Admission::HeldBy(holder) => NODES.iter().position(|name| *name == holder),
            Admission::Stopping(_) | Admission::Ended => None,
        };
        let Some(node) = target.filter(|target| self.has_live_manager(*target)) else {
            return false;
        };
        self.create_task(node, operation);
        true
    }

    fn create_task(&mut self, node: usize, operation: Operation) {
        self.database.tasks.insert(
            operation,
            Task {
                node,
                attempt: None,
                incarnation: self.nodes[node].incarnation,
                state: TaskState::Open,
                renewals: 0,
            },
        );
    }

    fn follow(&mut self, node: usize, operation: Operation, task: Task, gap: Duration) {
        let watch = self.nodes[node]
            .task_watches
            .entry((operation, task.attempt))
            .or_default();
        let has_expired = watch.has_expired(task.renewals, gap, self.rules.times);
        match (self.rules.owner_step)(task.state, has_expired) {
            OwnerStep::Wait => {}
            OwnerStep::Repeat => {
                self.database.tasks.remove(&operation);
                self.database.leases.retain(|attempt, _| Some(*attempt) != task.attempt);
            }
            OwnerStep::RecordResult => {
                self.database.executions[operation.0].unfinished.remove(&operation.1);
            }
        }
    }

    fn revoke_expired_leases(&mut self, node: usize, gap: Duration) {
        for (attempt, lease) in self.database.leases.clone() {
            let watch = self.nodes[node].lease_watches.entry(attempt).or_default();
            if !watch.has_expired(lease.renewals, gap, self.rules.times) {
                continue;
            }
            if self.rules.revocation_closes_task {
                self.database.reply(attempt, TaskState::Interrupted);
            }
            self.database.leases.remove(&attempt);
        }
    }

    fn take_offers(&mut self, node: usize) {
        let offers = self
            .database
            .tasks
            .iter()
            .filter(|(_, task)| task.node == node && task.attempt.is_none());
        for operation in Vec::from_iter(offers.map(|(operation, _)| *operation)) {
            self.lease(node, operation, false);
        }
    }

    /// Creates a task with a lease for this node's current worker. Returns false if the directories are in use.
    fn lease(&mut self, node: usize, operation: Operation, is_step: bool) -> bool {
        self.create_task(node, operation);
        self.next_attempt += 1;
        let is_granted = self
            .database
            .acquire(&self.rules, node, operation, self.next_attempt, is_step);
        if is_granted {
            let length = self.random.random_range(1..80);
            let attempt = Attempt::new(self.next_attempt, operation, length, self.now);
            self.nodes[node].attempts.push(attempt);
        }
        is_granted
    }

    /// Updates the directory, and starts the processes of the attempts that have received their leases.
    fn begin_attempts(&mut self, index: usize) -> Checked {
        let database = &mut self.database;
        let node = &mut self.nodes[index];
        node.attempts.retain(|attempt| {
            let is_wanted = attempt.has_begun || database.renew(&self.rules, attempt.operation, attempt.id);
            if !is_wanted {
                database.reply(attempt.id, TaskState::Interrupted);
            }
            is_wanted
        });
        let Some(position) = node.attempts.iter().position(|attempt| !attempt.has_begun) else {
            return Ok(());
        };
        let sessions = || node.attempts.iter().filter(|attempt| attempt.has_begun);
        let has_replaced_session = sessions().any(|attempt| !database.leases.contains_key(&attempt.id));
        if node.proposal.is_some() || (has_replaced_session && node.generation != database.generation) {
            return Ok(());
        }
        if sessions().count() == 0 {
            let stored = &database.head()?.lines;
            let keeps = (self.rules.keeps_leftovers)(node.generation, database.generation, node.baseline != *stored);
            if node.disk == node.baseline || !keeps {
                node.disk.clone_from(stored);
            }
            node.baseline.clone_from(stored);
            node.generation = database.generation;
        }
        let attempt = &mut node.attempts[position];
        attempt.has_begun = true;
        attempt.renewed_at = self.now;
        let operation = attempt.operation;
        let earlier = self.last_attempt.insert(operation, attempt.id);
        require(
            earlier.is_none_or(|earlier| self.lost.contains(&earlier)),
            Violation::NeedlessRepeat,
        )?;
        require(node.disk.is_superset(&self.acknowledged), Violation::LostFiles)?;

        let is_earlier = |other: &Attempt| other.is_running() && other.operation.0 < operation.0;
        let overlaps = node.attempts.iter().any(is_earlier);
        require(
            !overlaps || database.executions[operation.0].is_forced,
            Violation::Overlap,
        )
    }
}
