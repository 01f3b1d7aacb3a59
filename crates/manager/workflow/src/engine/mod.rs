//! Advances a graph (docs/reference/executions.md#tasks).
//!
//! A cycle: [`Engine::advance`] says what has happened and what is to be begun; the caller records it in one transaction, and only then
//! runs the operations that it names; their ends come back through [`Engine::succeeded`] and [`Engine::failed`]. An engine whose step could not
//! be recorded is thrown away: whoever owns the execution loads another one from the record.

mod again;
mod load;
mod step;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use conclave_types::{OperationId, OperationState};
use serde_json::Value;

use crate::graph::{Graph, IdSource, Milestone, OperationTask, Task, TaskKind};
use crate::report;
use crate::topology::Topology;

use step::found;
pub use step::{Change, Failure, FailureKind, Found, InstanceState, Settings, Step, Verdict};

/// Tasks that one step changes at most: it is one transaction.
const STEP_TASKS: usize = 2000;

/// What became of an operation, until it is recorded.
enum Ended {
    Succeeded(Value),
    Failed(Failure),
}

/// A task that is not gone.
struct Entry {
    task: Task,
    /// What has to happen before it begins: the ends of its dependencies, and the beginning of its subgraph.
    missing: usize,
    /// A subgraph's tasks that are not gone.
    open: usize,
    /// A subgraph's tasks that have begun and not ended.
    running: usize,
    /// Why a subgraph is going to fail, once nothing of it runs any more.
    failure: Option<String>,
}

/// The state of a graph's run.
pub struct Engine {
    settings: Settings,
    tasks: HashMap<OperationId, Entry>,
    dependents: HashMap<OperationId, Vec<OperationId>>,
    members: HashMap<OperationId, Vec<OperationId>>,
    ready: VecDeque<OperationId>,
    /// Attempts that wait for their time.
    delayed: BTreeSet<(i64, OperationId)>,
    /// Operations that were handed out.
    running: HashSet<OperationId>,
    /// Operations that were under way when an earlier run ended.
    interrupted: HashSet<OperationId>,
    ended: Vec<(OperationId, Ended)>,
    errors: Vec<String>,
    first_failure_ms: Option<i64>,
    /// Instances of which a failure was passed over.
    passed_over: BTreeSet<String>,
    /// What lifecycles are planned over that are run again.
    topology: Topology,
    /// Tasks that are to be recorded with the next step.
    added: Vec<Task>,
}

impl Engine {
    /// An engine for a graph, new or loaded. What has succeeded is not done again. An operation that was under way is handed out
    /// once more: whoever ran it is gone, and its claim with it.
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
            ended: Vec::new(),
            errors: Vec::new(),
            first_failure_ms: None,
            passed_over: BTreeSet::new(),
            topology: Topology::default(),
            added: Vec::new(),
        };
        engine.load(graph);
        engine
    }

    fn insert(&mut self, task: Task, missing: usize) {
        let entry = Entry {
            missing,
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

    /// The operation of a task that was handed out.
    pub fn operation(&self, id: OperationId) -> Option<&OperationTask> {
        match &self.tasks.get(&id)?.task.kind {
            TaskKind::Operation(call) => Some(call),
            _ => None,
        }
    }

    /// Whether an earlier run of this same attempt may have done something of it.
    pub fn is_interrupted(&self, id: OperationId) -> bool {
        self.interrupted.contains(&id)
    }

    /// When there is something to do by itself, in milliseconds since the epoch.
    pub fn next_wake_ms(&self) -> Option<i64> {
        self.delayed.first().map(|(at, _)| *at)
    }

    /// Instances of which a failure was passed over, in this run or before.
    pub fn passed_over(&self) -> &BTreeSet<String> {
        &self.passed_over
    }

    /// An operation has succeeded. Ends of operations that are not under way are ignored.
    pub fn succeeded(&mut self, id: OperationId, result: Value) {
        if self.running.remove(&id) {
            self.ended.push((id, Ended::Succeeded(result)));
        }
    }

    /// An operation has failed.
    pub fn failed(&mut self, id: OperationId, failure: Failure) {
        if self.running.remove(&id) {
            self.ended.push((id, Ended::Failed(failure)));
        }
    }

    /// Goes on as far as it can without the end of another operation, or as far as one transaction should go.
    pub fn advance(&mut self, now_ms: i64, ids: &mut dyn IdSource) -> Step {
        let mut step = Step {
            retries: std::mem::take(&mut self.added),
            ..Step::default()
        };
        if !self.errors.is_empty() {
            self.first_failure_ms.get_or_insert(now_ms);
        }
        for (id, ended) in std::mem::take(&mut self.ended) {
            match ended {
                Ended::Succeeded(result) => self.take_result(id, result, now_ms, ids, &mut step),
                Ended::Failed(failure) => self.take_failure(id, &failure, now_ms, ids, &mut step),
            }
        }
        while let Some((_, id)) = self.delayed.first().copied().filter(|(at, _)| *at <= now_ms) {
            self.delayed.pop_first();
            self.ready.push_back(id);
        }
        while step.changes.len() < STEP_TASKS && !self.is_stopped(now_ms) {
            let Some(id) = self.ready.pop_front() else { break };
            self.begin(id, now_ms, ids, &mut step);
        }
        step
    }

    /// What has come of the operations that were under way, when the run is about to end: nothing is begun any more.
    pub fn stop(mut self, now_ms: i64, ids: &mut dyn IdSource) -> Step {
        self.ready.clear();
        self.delayed.clear();
        self.settings.wait_after_fail = 0.0;
        self.first_failure_ms = Some(now_ms);
        self.advance(now_ms, ids)
    }

    /// After a failure independent tasks are started for a while yet, then no more.
    fn is_stopped(&self, now_ms: i64) -> bool {
        self.first_failure_ms
            .is_some_and(|at| (now_ms - at) as f64 / 1000.0 >= self.settings.wait_after_fail)
    }

    /// Local tasks are done by being recorded; operations are claimed by it.
    fn begin(&mut self, id: OperationId, now_ms: i64, ids: &mut dyn IdSource, step: &mut Step) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        let began = std::mem::replace(&mut entry.task.state, OperationState::Started) == OperationState::Started;
        match &entry.task.kind {
            TaskKind::Operation(call) => {
                step.notes.extend(report::started(call, &self.settings));
                if self.settings.is_dry_run {
                    step.notes.push(report::succeeded(call, &Value::Null, &self.settings));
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
                if !began {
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
                return self.settle(Some(id), now_ms, ids, step);
            }
            TaskKind::Milestones {
                instance,
                node,
                milestones,
            } => {
                for milestone in milestones {
                    match milestone {
                        Milestone::Event(text) => {
                            let note = report::node_event(instance, node, text, &self.settings);
                            step.notes.push(note);
                        }
                        Milestone::State(_) if self.settings.is_dry_run => {}
                        Milestone::State(state) => {
                            self.topology.set_state(instance, state);
                            step.instances.push(InstanceState {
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

    /// One thing less that the task waits for.
    fn release(&mut self, id: OperationId) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        entry.missing = entry.missing.saturating_sub(1);
        let parent = entry.task.parent;
        if entry.missing == 0 && !self.is_failing(parent) {
            self.make_ready(id);
        }
    }

    fn is_failing(&self, subgraph: Option<OperationId>) -> bool {
        let entry = subgraph.and_then(|id| self.tasks.get(&id));
        entry.is_some_and(|entry| entry.failure.is_some() || self.is_failing(entry.task.parent))
    }

    fn take_result(&mut self, id: OperationId, result: Value, now_ms: i64, ids: &mut dyn IdSource, step: &mut Step) {
        let Some((call, parent)) = self.running_operation(id) else {
            return;
        };
        if call.until_true && is_falsy(&result) {
            let failure = Failure {
                kind: FailureKind::Retry,
                retry_after: None,
                text: "not yet".into(),
                error: Value::Null,
                causes: Value::Array(Vec::new()),
            };
            return self.take_failure(id, &failure, now_ms, ids, step);
        }
        step.notes.push(report::succeeded(&call, &result, &self.settings));
        step.found.extend(found(&call, true, &result, now_ms));
        step.changes.push(Change {
            task: id,
            state: OperationState::Succeeded,
            result: Some(result),
            error: None,
        });
        self.count_running(parent, -1);
        self.remove(id, step);
        self.settle(parent, now_ms, ids, step);
    }

    fn running_operation(&self, id: OperationId) -> Option<(OperationTask, Option<OperationId>)> {
        Some((self.operation(id)?.clone(), self.tasks.get(&id)?.task.parent))
    }

    fn take_failure(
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
        step.notes
            .push(report::failed(call, failure, next.is_some(), &self.settings));
        step.changes.push(Change {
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
                let said = Value::String(failure.text.clone());
                step.found.extend(found(call, false, &said, now_ms));
                self.fail(id, report::why(call, failure), now_ms, step);
            }
        }
        self.settle(task.parent, now_ms, ids, step);
    }

    /// A failure that is final.
    fn fail(&mut self, id: OperationId, why: String, now_ms: i64, step: &mut Step) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        entry.task.state = OperationState::Failed;
        if entry.task.on_failure.is_passed_over() {
            step.notes.extend(report::passed_over(&entry.task));
            self.passed_over.extend(instance(&entry.task));
            self.abandon(id);
            return self.remove(id, step);
        }
        let Some(parent) = entry.task.parent else {
            self.errors.push(why);
            self.first_failure_ms.get_or_insert(now_ms);
            return;
        };
        if let Some(subgraph) = self.tasks.get_mut(&parent) {
            subgraph.failure.get_or_insert(why);
        }
        // What belongs to it and has not begun never does.
        for member in self.members.get(&parent).into_iter().flatten() {
            let due = self.operation(*member).map(|call| call.execute_after_ms);
            let is_delayed = due.is_some_and(|at| self.delayed.remove(&(at, *member)));
            // Of thousands of subgraphs that fail, few have anything ready.
            let may_be_ready = |entry: &Entry| entry.missing == 0 && entry.task.state != OperationState::Failed;
            if !is_delayed && !self.running.contains(member) && self.tasks.get(member).is_some_and(may_be_ready) {
                self.ready.retain(|ready| ready != member);
            }
        }
    }

    /// What is left of a subgraph that is passed over will never run; what waits for it from outside goes on.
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

    /// A subgraph of which a task has failed ends when nothing of it runs any more.
    fn settle(&mut self, subgraph: Option<OperationId>, now_ms: i64, ids: &mut dyn IdSource, step: &mut Step) {
        let Some(id) = subgraph else { return };
        let Some(entry) = self.tasks.get(&id) else { return };
        let is_over = entry.running == 0 && entry.task.state == OperationState::Started;
        let (Some(why), true, parent) = (entry.failure.clone(), is_over, entry.task.parent) else {
            return;
        };
        let next = self.next_run(id, ids);
        let state = if next.is_some() {
            OperationState::Rescheduled
        } else {
            OperationState::Failed
        };
        step.changes.push(Change {
            task: id,
            state,
            result: None,
            error: Some(serde_json::json!({"message": why})),
        });
        self.count_running(parent, -1);
        match next {
            Some(next) => {
                step.retries.extend(next.iter().cloned());
                self.run_again(id, next);
            }
            None => {
                self.fail(id, why, now_ms, step);
                self.settle(parent, now_ms, ids, step);
            }
        }
    }

    fn end_subgraph(&mut self, id: OperationId, step: &mut Step) {
        step.change(id, OperationState::Succeeded);
        let parent = self.tasks.get(&id).and_then(|entry| entry.task.parent);
        self.count_running(parent, -1);
        self.remove(id, step);
    }

    /// A task is gone: what waited for it may be ready, and its subgraph may have ended.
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

    /// The end, once nothing is under way and nothing more can be.
    pub fn verdict(&self, now_ms: i64) -> Option<Verdict> {
        if !self.running.is_empty() || !self.ended.is_empty() {
            return None;
        }
        let waiting = !self.ready.is_empty() || !self.delayed.is_empty();
        if waiting && !self.is_stopped(now_ms) {
            return None;
        }
        match self.errors.as_slice() {
            [] if self.tasks.is_empty() => Some(Verdict::Succeeded),
            [] => Some(Verdict::Failed("some tasks are unreachable".into())),
            errors => Some(Verdict::Failed(report::all_failures(errors))),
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

/// As Python sees it.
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
