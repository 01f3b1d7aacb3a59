//! The state machine that advances a task graph (docs/applications/workflows.md#tasks).
//!
//! [`Engine::advance`] returns a step with the state changes and the operations to start. The caller records the step
//! in one transaction, and only then runs the operations. It reports their results with [`Engine::succeeded`] and
//! [`Engine::failed`]. If a step cannot be recorded, the engine must be discarded, and the execution's owner loads a
//! new one from the database.

mod load;
mod removals;
mod retry;
mod step;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

use conclave_types::{OperationId, OperationState};
use serde_json::Value;

use crate::builtin::Consent;
use crate::graph::{Graph, IdSource, Milestone, OperationTask, Task, TaskKind};
use crate::report;
use crate::topology::Topology;

use step::check_result;
pub use step::{CheckResult, Failure, FailureKind, GraphOutcome, InstanceStateChange, Settings, Step, TaskStateChange};

/// Maximum number of task changes in one step, which is one transaction.
const MAX_CHANGES_PER_STEP: usize = 2000;

/// An operation's result that has not been recorded yet.
enum OperationResult {
    Succeeded(Value),
    Failed(Failure),
}

/// A task that the engine still tracks.
struct Entry {
    task: Task,
    /// The number of unmet preconditions: unfinished dependencies, plus one if the task's subgraph has not started.
    blockers: usize,
    /// For a subgraph, the number of its tasks that the engine still tracks.
    open: usize,
    /// For a subgraph, the number of its running tasks.
    running: usize,
    /// For a subgraph, the reason with which it will fail once none of its tasks is running.
    failure: Option<String>,
}

/// The state of one run of a graph.
pub struct Engine {
    settings: Settings,
    tasks: HashMap<OperationId, Entry>,
    dependents: HashMap<OperationId, Vec<OperationId>>,
    members: HashMap<OperationId, Vec<OperationId>>,
    ready: VecDeque<OperationId>,
    /// Delayed retries, ordered by their due time.
    delayed: BTreeSet<(i64, OperationId)>,
    /// Operations that have been dispatched.
    running: HashSet<OperationId>,
    /// Operations that were running when an earlier run ended.
    interrupted: HashSet<OperationId>,
    results: Vec<(OperationId, OperationResult)>,
    errors: Vec<String>,
    first_failure_ms: Option<i64>,
    /// The instances for which a failure was ignored.
    ignored_failures: BTreeSet<String>,
    /// The instances for which the ignored failure has an unknown outcome.
    unknown_outcomes: BTreeSet<String>,
    /// The error of each instance's first ignored failure.
    ignored_causes: BTreeMap<String, String>,
    /// The topology for planning lifecycle retries.
    topology: Topology,
    /// The instances that a lifecycle retry may uninstall.
    consent: Consent,
}

impl Engine {
    /// Creates an engine for a new or stored graph. Tasks that have succeeded do not run again. An operation that was
    /// running is dispatched again, because the owner that dispatched it has lost its claim.
    pub fn new(graph: Graph, settings: Settings) -> Self {
        let mut engine = Self {
            settings,
            tasks: HashMap::new(),
            dependents: HashMap::new(),
            members: HashMap::new(),
            ready: VecDeque::new(),
            delayed: BTreeSet::new(),
            running: HashSet::new(),
            interrupted: HashSet::new(),
            results: Vec::new(),
            errors: Vec::new(),
            first_failure_ms: None,
            ignored_failures: BTreeSet::new(),
            unknown_outcomes: BTreeSet::new(),
            ignored_causes: BTreeMap::new(),
            topology: Topology::default(),
            consent: Consent::default(),
        };
        engine.load(graph);
        engine
    }

    fn insert(&mut self, task: Task, blockers: usize) {
        let entry = Entry {
            blockers,
            open: 0,
            running: 0,
            failure: None,
            task,
        };
        self.tasks.insert(entry.task.id, entry);
    }

    fn make_ready(&mut self, id: OperationId) {
        match self.operation(id) {
            Some(call) if call.execute_after_ms > 0 => {
                self.delayed.insert((call.execute_after_ms, id));
            }
            _ => self.ready.push_back(id),
        }
    }

    /// Returns the operation of a dispatched task.
    pub fn operation(&self, id: OperationId) -> Option<&OperationTask> {
        match &self.tasks.get(&id)?.task.kind {
            TaskKind::Operation(call) => Some(call),
            _ => None,
        }
    }

    /// Returns whether an earlier run may have partly executed this same attempt.
    pub fn is_interrupted(&self, id: OperationId) -> bool {
        self.interrupted.contains(&id)
    }

    /// Returns when the next delayed task is due or `wait_after_fail` ends, in milliseconds since the Unix epoch.
    pub fn next_wake_ms(&self) -> Option<i64> {
        let wait_ms = (self.settings.wait_after_fail * 1000.0).ceil() as i64;
        let deadline = self.first_failure_ms.map(|at| at.saturating_add(wait_ms));
        self.delayed
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(deadline)
            .min()
    }

    /// Returns whether any dispatched operation has no result yet.
    pub fn has_running_operations(&self) -> bool {
        !self.running.is_empty()
    }

    /// Returns the instances for which a failure was ignored, in this run or an earlier one.
    pub fn ignored_failures(&self) -> &BTreeSet<String> {
        &self.ignored_failures
    }

    /// Returns the instances for which the ignored failure has an unknown outcome.
    pub fn unknown_outcomes(&self) -> &BTreeSet<String> {
        &self.unknown_outcomes
    }

    /// Returns the error of each instance's first ignored failure, in this run or an earlier one.
    pub fn ignored_causes(&self) -> &BTreeMap<String, String> {
        &self.ignored_causes
    }

    /// Returns the instances whose subgraph has neither succeeded nor had its failure ignored.
    pub fn unfinished_instances(&self) -> BTreeSet<String> {
        let tasks = self.tasks.values().map(|entry| &entry.task);
        let subgraphs = tasks.filter(|task| matches!(task.kind, TaskKind::Subgraph(_)));
        subgraphs.filter_map(instance).collect()
    }

    /// Returns the instances whose subgraph still waits for its dependencies, so that none of its tasks has run.
    pub fn unstarted_instances(&self) -> BTreeSet<String> {
        let is_waiting = |entry: &&Entry| entry.blockers > 0 && entry.task.state == OperationState::Pending;
        let tasks = self.tasks.values().filter(is_waiting).map(|entry| &entry.task);
        let subgraphs = tasks.filter(|task| matches!(task.kind, TaskKind::Subgraph(_)));
        subgraphs.filter_map(instance).collect()
    }

    fn note_ignored_failure(&mut self, instance: Option<String>, cause: String, is_outcome_unknown: bool) {
        if let Some(instance) = &instance {
            self.ignored_causes.entry(instance.clone()).or_insert(cause);
        }
        if is_outcome_unknown {
            self.unknown_outcomes.extend(instance.clone());
        }
        self.ignored_failures.extend(instance);
    }

    /// Reports that an operation has succeeded. Results of operations that are not running are ignored.
    pub fn succeeded(&mut self, id: OperationId, result: Value) {
        if self.running.remove(&id) {
            self.results.push((id, OperationResult::Succeeded(result)));
        }
    }

    /// Reports that an operation has failed.
    pub fn failed(&mut self, id: OperationId, failure: Failure) {
        if self.running.remove(&id) {
            self.results.push((id, OperationResult::Failed(failure)));
        }
    }

    /// Advances the graph until it needs another operation's result, or until the step reaches the size limit for one
    /// transaction.
    pub fn advance(&mut self, now_ms: i64, ids: &mut dyn IdSource) -> Step {
        let mut step = Step::default();
        if !self.errors.is_empty() {
            self.first_failure_ms.get_or_insert(now_ms);
        }
        for (id, finished) in std::mem::take(&mut self.results) {
            match finished {
                OperationResult::Succeeded(result) => self.handle_success(id, result, now_ms, ids, &mut step),
                OperationResult::Failed(failure) => self.handle_failure(id, &failure, now_ms, ids, &mut step),
            }
        }
        self.correct_future_times(now_ms);
        while let Some((_, id)) = self.delayed.first().copied().filter(|(at, _)| *at <= now_ms) {
            self.delayed.pop_first();
            self.ready.push_back(id);
        }
        while step.changes.len() < MAX_CHANGES_PER_STEP && !self.is_stopped(now_ms) {
            let Some(id) = self.ready.pop_front() else { break };
            self.begin(id, now_ms, ids, &mut step);
        }
        step
    }

    /// Returns a last step with the results received so far, for a run that is about to end. No more tasks are started.
    pub fn stop(mut self, now_ms: i64, ids: &mut dyn IdSource) -> Step {
        self.ready.clear();
        self.delayed.clear();
        self.settings.wait_after_fail = 0.0;
        self.first_failure_ms = Some(now_ms);
        self.advance(now_ms, ids)
    }

    /// Returns whether the engine has stopped starting tasks. Independent tasks still start for `wait_after_fail`
    /// seconds after the first failure.
    fn is_stopped(&self, now_ms: i64) -> bool {
        self.first_failure_ms
            .is_some_and(|at| (now_ms - at) as f64 / 1000.0 >= self.settings.wait_after_fail)
    }

    /// Starts a task. Recording the step completes a local task, and claims an operation.
    fn begin(&mut self, id: OperationId, now_ms: i64, ids: &mut dyn IdSource, step: &mut Step) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        let was_started = std::mem::replace(&mut entry.task.state, OperationState::Started) == OperationState::Started;
        match &entry.task.kind {
            TaskKind::Operation(call) => {
                step.events.extend(report::started(call, &self.settings));
                if self.settings.is_dry_run {
                    step.events.push(report::succeeded(call, &Value::Null, &self.settings));
                } else {
                    step.change(id, OperationState::Started);
                    step.started.push(id);
                    self.running.insert(id);
                    let parent = entry.task.parent;
                    self.count_running(parent, 1);
                    return;
                }
            }
            TaskKind::Subgraph(_) => {
                if !was_started {
                    step.change(id, OperationState::Started);
                    let parent = entry.task.parent;
                    self.count_running(parent, 1);
                    for member in self.members.get(&id).cloned().unwrap_or_default() {
                        self.release(member);
                    }
                }
                if self.tasks.get(&id).is_some_and(|entry| entry.open == 0) {
                    self.end_subgraph(id, step);
                }
                return self.finish_failed_subgraph(Some(id), now_ms, ids, step);
            }
            TaskKind::Milestones {
                instance,
                node,
                milestones,
            } => {
                for milestone in milestones {
                    match milestone {
                        Milestone::Event(text) => {
                            let event = report::node_event(instance, node, text, &self.settings);
                            step.events.push(event);
                        }
                        Milestone::State(_) if self.settings.is_dry_run => {}
                        Milestone::State(state) => {
                            self.topology.set_state(instance, state);
                            step.instances.push(InstanceStateChange {
                                instance: instance.clone(),
                                state: state.clone(),
                            });
                        }
                    }
                }
            }
        }
        step.change(id, OperationState::Succeeded);
        self.remove(id, step);
    }

    fn count_running(&mut self, parent: Option<OperationId>, by: isize) {
        if let Some(entry) = parent.and_then(|parent| self.tasks.get_mut(&parent)) {
            entry.running = entry.running.saturating_add_signed(by);
        }
    }

    /// Marks one of a task's preconditions as met.
    fn release(&mut self, id: OperationId) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        entry.blockers = entry.blockers.saturating_sub(1);
        let parent = entry.task.parent;
        if entry.blockers == 0 && !self.is_failing(parent) {
            self.make_ready(id);
        }
    }

    fn is_failing(&self, subgraph: Option<OperationId>) -> bool {
        let entry = subgraph.and_then(|id| self.tasks.get(&id));
        entry.is_some_and(|entry| entry.failure.is_some() || self.is_failing(entry.task.parent))
    }

    fn handle_success(&mut self, id: OperationId, result: Value, now_ms: i64, ids: &mut dyn IdSource, step: &mut Step) {
        let Some((call, parent)) = self.running_operation(id) else {
            return;
        };
        if call.until_true && is_falsy(&result) {
            let failure = Failure {
                is_outcome_unknown: false,
                kind: FailureKind::Retry,
                retry_after: None,
                text: "not yet".into(),
                error: Value::Null,
                causes: Value::Array(Vec::new()),
            };
            return self.handle_failure(id, &failure, now_ms, ids, step);
        }
        step.events.push(report::succeeded(&call, &result, &self.settings));
        step.check_results.extend(check_result(&call, true, &result, now_ms));
        step.changes.push(TaskStateChange {
            task: id,
            state: OperationState::Succeeded,
            result: Some(result),
            error: None,
        });
        self.count_running(parent, -1);
        self.remove(id, step);
        self.finish_failed_subgraph(parent, now_ms, ids, step);
    }

    fn running_operation(&self, id: OperationId) -> Option<(OperationTask, Option<OperationId>)> {
        Some((self.operation(id)?.clone(), self.tasks.get(&id)?.task.parent))
    }

    fn handle_failure(
        &mut self,
        id: OperationId,
        failure: &Failure,
        now_ms: i64,
        ids: &mut dyn IdSource,
        step: &mut Step,
    ) {
        let Some(task) = self.tasks.get(&id).map(|entry| entry.task.clone()) else {
            return;
        };
        let TaskKind::Operation(call) = &task.kind else { return };
        let next = self.next_attempt(&task, call, failure, now_ms, ids);
        let state = if next.is_some() {
            OperationState::Rescheduled
        } else {
            OperationState::Failed
        };
        step.events
            .push(report::failed(call, failure, next.is_some(), &self.settings));
        step.changes.push(TaskStateChange {
            task: id,
            state,
            result: None,
            error: Some(failure.error.clone()),
        });
        self.count_running(task.parent, -1);
        match next {
            Some(next) => {
                step.retries.push(next.clone());
                self.replace(id, next);
            }
            None => {
                let message = Value::String(failure.text.clone());
                let mut result = check_result(call, false, &message, now_ms);
                if let Some(result) = result.as_mut().filter(|_| failure.is_outcome_unknown) {
                    result.value["unknown"] = true.into();
                }
                step.check_results.extend(result);
                self.fail(
                    id,
                    report::failure_text(call, failure),
                    failure.is_outcome_unknown,
                    now_ms,
                    step,
                );
            }
        }
        self.finish_failed_subgraph(task.parent, now_ms, ids, step);
    }

    /// Handles a failure that will not be retried.
    fn fail(&mut self, id: OperationId, reason: String, is_outcome_unknown: bool, now_ms: i64, step: &mut Step) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        entry.task.state = OperationState::Failed;
        if entry.task.on_failure.is_ignored() {
            step.events.extend(report::failure_ignored(&entry.task));
            let instance = instance(&entry.task);
            self.note_ignored_failure(instance, reason, is_outcome_unknown);
            self.abandon(id);
            return self.remove(id, step);
        }
        let Some(parent) = entry.task.parent else {
            self.errors.push(reason);
            self.first_failure_ms.get_or_insert(now_ms);
            return;
        };
        if let Some(subgraph) = self.tasks.get_mut(&parent) {
            subgraph.failure.get_or_insert(reason);
            subgraph.task.has_unknown_outcome |= is_outcome_unknown;
        }
        // Tasks of the failed subgraph that have not started never will.
        for member in self.members.get(&parent).into_iter().flatten() {
            let due = self.operation(*member).map(|call| call.execute_after_ms);
            let is_delayed = due.is_some_and(|at| self.delayed.remove(&(at, *member)));
            // Thousands of subgraphs may fail, and few of them have a ready task. This check avoids scanning the ready
            // queue for the others.
            let may_be_ready = |entry: &Entry| entry.blockers == 0 && entry.task.state != OperationState::Failed;
            if !is_delayed && !self.running.contains(member) && self.tasks.get(member).is_some_and(may_be_ready) {
                self.ready.retain(|ready| ready != member);
            }
        }
    }

    /// Drops the remaining tasks of a subgraph whose failure is ignored, and releases the tasks that wait for them.
    fn abandon(&mut self, subgraph: OperationId) {
        for member in self.members.remove(&subgraph).unwrap_or_default() {
            self.abandon(member);
            if self.tasks.remove(&member).is_some() {
                for dependent in self.dependents.remove(&member).unwrap_or_default() {
                    self.release(dependent);
                }
            }
        }
    }

    /// Fails or retries a subgraph that has a failed task, once none of its tasks is running.
    fn finish_failed_subgraph(
        &mut self,
        subgraph: Option<OperationId>,
        now_ms: i64,
        ids: &mut dyn IdSource,
        step: &mut Step,
    ) {
        let Some(id) = subgraph else { return };
        let Some(entry) = self.tasks.get(&id) else { return };
        let is_idle = entry.running == 0 && entry.task.state == OperationState::Started;
        let (Some(reason), true, parent) = (entry.failure.clone(), is_idle, entry.task.parent) else {
            return;
        };
        let is_outcome_unknown = entry.task.has_unknown_outcome;
        let next = self.plan_lifecycle_retry(id, ids);
        let state = if next.is_some() {
            OperationState::Rescheduled
        } else {
            OperationState::Failed
        };
        step.changes.push(TaskStateChange {
            task: id,
            state,
            result: None,
            error: Some(serde_json::json!({"message": reason, "is_timeout": is_outcome_unknown})),
        });
        self.count_running(parent, -1);
        match next {
            Some(next) => {
                step.retries.extend(next.iter().cloned());
                self.replace_subgraph(id, next);
            }
            None => {
                self.fail(id, reason, is_outcome_unknown, now_ms, step);
                self.finish_failed_subgraph(parent, now_ms, ids, step);
            }
        }
    }

    fn end_subgraph(&mut self, id: OperationId, step: &mut Step) {
        step.change(id, OperationState::Succeeded);
        let parent = self.tasks.get(&id).and_then(|entry| entry.task.parent);
        self.count_running(parent, -1);
        self.remove(id, step);
    }

    /// Removes a finished task. This may make its dependents ready and finish its subgraph.
    fn remove(&mut self, id: OperationId, step: &mut Step) {
        let Some(removed) = self.tasks.remove(&id) else { return };
        for dependent in self.dependents.remove(&id).unwrap_or_default() {
            self.release(dependent);
        }
        let Some(parent) = removed.task.parent else { return };
        let Some(subgraph) = self.tasks.get_mut(&parent) else {
            return;
        };
        subgraph.open = subgraph.open.saturating_sub(1);
        if subgraph.open == 0 && subgraph.failure.is_none() {
            self.end_subgraph(parent, step);
        }
    }

    /// Returns the graph's outcome once no task is running and no more can start, or once `wait_after_fail` has ended.
    /// In that case, the caller must cancel the running operations.
    pub fn outcome(&self, now_ms: i64) -> Option<GraphOutcome> {
        let is_busy = !self.running.is_empty() || !self.ready.is_empty() || !self.delayed.is_empty();
        if !self.results.is_empty() || is_busy && !self.is_stopped(now_ms) {
            return None;
        }
        match self.errors.as_slice() {
            [] if self.tasks.is_empty() => Some(GraphOutcome::Succeeded),
            [] => Some(GraphOutcome::Failed("some tasks are unreachable".into())),
            errors => Some(GraphOutcome::Failed(report::all_failures(errors))),
        }
    }
}

fn instance(task: &Task) -> Option<String> {
    match &task.kind {
        TaskKind::Operation(call) => Some(call.instance.clone()),
        TaskKind::Subgraph(subgraph) => Some(subgraph.instance.clone()),
        _ => None,
    }
}

/// Returns whether Python would treat the value as false.
pub(crate) fn is_falsy(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
