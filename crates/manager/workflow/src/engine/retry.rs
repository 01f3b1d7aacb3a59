//! Plans the tasks that are added while a graph runs: operation retries and lifecycle retries.

use conclave_types::{OperationId, OperationState};

use super::{Engine, Failure, FailureKind};
use crate::builtin::Consent;
use crate::graph::{IdSource, OnFailure, OperationTask, Task, TaskKind};
use crate::lifecycle::retry_lifecycle;
use crate::topology::Topology;

/// The longest delay before a retry.
const MAX_RETRY_DELAY_MS: i64 = 24 * 3_600_000;
/// The difference between the clocks of two managers that must not release a retry early.
const CLOCK_TOLERANCE_MS: i64 = 60_000;

impl Engine {
    /// Returns the next attempt as a task with a new ID, or `None` if the operation is not retried.
    pub(super) fn next_attempt(
        &self,
        task: &Task,
        call: &OperationTask,
        failure: &Failure,
        now_ms: i64,
        ids: &mut dyn IdSource,
    ) -> Option<Task> {
        let limit = call.max_retries.unwrap_or(self.settings.max_retries);
        let is_waiting = failure.kind == FailureKind::Retry && call.waits_by_retrying();
        let has_retries_left = limit < 0 || call.retry_number < limit || call.until_true || is_waiting;
        let is_retryable = match failure.kind {
            FailureKind::NonRecoverable => false,
            FailureKind::Recoverable => task.on_failure == OnFailure::Retry,
            FailureKind::Retry => true,
        };
        if !has_retries_left || !is_retryable {
            return None;
        }
        let interval = call.retry_interval.unwrap_or(self.settings.retry_interval);
        let seconds = failure.retry_after.unwrap_or(interval).max(0.0);
        let next = OperationTask {
            retry_number: call.retry_number + if is_waiting { 0 } else { 1 },
            retried_task: Some(task.id),
            execute_after_ms: now_ms + ((seconds * 1000.0) as i64).min(MAX_RETRY_DELAY_MS),
            ..call.clone()
        };
        Some(Task {
            id: ids.next(),
            kind: TaskKind::Operation(Box::new(next)),
            dependencies: Vec::new(),
            state: OperationState::Pending,
            failure: None,
            has_unknown_outcome: false,
            ..task.clone()
        })
    }

    /// Releases the retries that are further away than any delay, because they were planned while the clock was ahead.
    pub(super) fn correct_future_times(&mut self, now_ms: i64) {
        let latest = now_ms.saturating_add(MAX_RETRY_DELAY_MS + CLOCK_TOLERANCE_MS);
        while let Some((_, id)) = self.delayed.last().copied().filter(|(at, _)| *at > latest) {
            self.delayed.pop_last();
            self.ready.push_back(id);
        }
        self.first_failure_ms = self.first_failure_ms.map(|at| at.min(now_ms));
    }

    /// Replaces an attempt with its retry, both as a dependency and as a member of its subgraph.
    pub(super) fn replace(&mut self, old: OperationId, next: Task) {
        self.tasks.remove(&old);
        let dependents = self.dependents.remove(&old).unwrap_or_default();
        self.dependents.insert(next.id, dependents);
        let id = next.id;
        let parent = next.parent;
        if let Some(members) = parent.and_then(|parent| self.members.get_mut(&parent)) {
            members.push(id);
        }
        self.insert(next, 0);
        if !self.is_failing(parent) {
            self.make_ready(id);
        }
    }

    /// Returns whether the caller must call [`Self::enable_lifecycle_retries`] before it advances the engine.
    pub fn retries_lifecycles(&self) -> bool {
        self.settings.lifecycle_retries != 0
    }

    /// Sets the deployment's current topology, and the instances that a lifecycle retry may uninstall.
    pub fn enable_lifecycle_retries(&mut self, topology: Topology, consent: Consent) {
        self.topology = topology;
        self.consent = consent;
    }

    /// Returns the tasks for retrying a lifecycle subgraph, if any retries remain. The first task is the new subgraph.
    pub(super) fn plan_lifecycle_retry(&self, id: OperationId, ids: &mut dyn IdSource) -> Option<Vec<Task>> {
        let task = &self.tasks.get(&id)?.task;
        let TaskKind::Subgraph(subgraph) = &task.kind else {
            return None;
        };
        let limit = self.settings.lifecycle_retries;
        let has_retries_left = limit < 0 || subgraph.retry_number < limit;
        let is_known = self.topology.has(&subgraph.instance);
        let lifecycle = subgraph
            .lifecycle
            .filter(|_| has_retries_left && is_known && task.on_failure == OnFailure::Retry)?;
        let may_uninstall = self.consent.covers(&subgraph.instance);
        Some(retry_lifecycle(&self.topology, (id, subgraph), lifecycle, may_uninstall, ids).tasks)
    }

    /// Replaces a failed subgraph with its retry. Tasks that waited for the failed subgraph, or for one of its
    /// unfinished tasks, now wait for the retry.
    pub(super) fn replace_subgraph(&mut self, failed: OperationId, next: Vec<Task>) {
        let Some(first) = next.first().map(|task| task.id) else {
            return;
        };
        self.tasks.remove(&failed);
        let mut waiting = self.dependents.remove(&failed).unwrap_or_default();
        for member in self.members.remove(&failed).unwrap_or_default() {
            if self.tasks.remove(&member).is_some() {
                waiting.extend(self.dependents.remove(&member).unwrap_or_default());
            }
        }
        self.add_subgraph(next);
        self.dependents.entry(first).or_default().extend(waiting);
        self.make_ready(first);
    }

    /// Adds a new subgraph and its tasks, which have no dependencies outside the subgraph.
    fn add_subgraph(&mut self, tasks: Vec<Task>) {
        for task in tasks {
            debug_assert_eq!(task.state, OperationState::Pending);
            for dependency in &task.dependencies {
                self.dependents.entry(*dependency).or_default().push(task.id);
            }
            let blockers = task.dependencies.len() + usize::from(task.parent.is_some());
            if let Some(parent) = task.parent {
                self.members.entry(parent).or_default().push(task.id);
                if let Some(entry) = self.tasks.get_mut(&parent) {
                    entry.open += 1;
                }
            }
            self.insert(task, blockers);
        }
    }
}
