//! Turns a component's state into its health. A component cannot be healthy without a recent success of its task.

use std::collections::{BTreeMap, BTreeSet};

use conclave_runtime::progress::TaskProgress;
use conclave_status::details::{TaskDetails, TasksDetails};
use conclave_status::{CauseCode, Component, ComponentHealth, Problem};
use jiff::Timestamp;

/// What shows that a component works.
#[derive(Debug, Clone, Copy)]
pub(super) enum Evidence {
    /// The periodic task with this name keeps succeeding.
    Task(&'static str),
    /// The configuration has turned the component off.
    Disabled,
}

/// What a component knows about itself.
pub(super) struct Finding<D> {
    pub(super) evidence: Evidence,
    pub(super) problem: Option<Problem>,
    pub(super) details: Option<D>,
}

impl<D> Finding<D> {
    pub(super) fn new(task: &'static str, problem: Option<Problem>, details: D) -> Self {
        Self {
            evidence: Evidence::Task(task),
            problem,
            details: Some(details),
        }
    }

    pub(super) fn disabled(details: Option<D>) -> Self {
        Self {
            evidence: Evidence::Disabled,
            problem: None,
            details,
        }
    }
}

/// Each component's cause code, if any, and the time at which it last changed.
pub(super) type Changes = BTreeMap<&'static str, (Option<CauseCode>, Timestamp)>;

/// Builds the components of one report.
pub(super) struct Judge<'a> {
    pub(super) tasks: Vec<TaskProgress>,
    pub(super) changes: &'a mut Changes,
    pub(super) now: Timestamp,
    /// The tasks for which a component has already answered.
    pub(super) judged: BTreeSet<&'static str>,
}

impl Judge<'_> {
    pub(super) fn component<D>(&mut self, name: &'static str, finding: Finding<D>) -> Option<Component<D>> {
        let (stall, last_success) = match finding.evidence {
            Evidence::Task(task) => self.check(task),
            Evidence::Disabled => (None, None),
        };
        let stall = stall.map(|cause| (CauseCode::TaskStalled, cause));
        // A warning must not hide a stall.
        let problems = [stall, finding.problem].into_iter().flatten();
        let (code, cause) = problems.max_by_key(|(code, _)| code.severity()).unzip();
        let change = self.changes.entry(name).or_insert((None, self.now));
        if change.0 != code || change.1 > self.now {
            *change = (code, self.now);
            // The public status omits these texts.
            if let Some(code) = code.filter(|code| !code.has_public_description()) {
                tracing::info!(
                    component = name,
                    code = code.as_str(),
                    cause,
                    "a component reports a problem"
                );
            }
        }
        let health = ComponentHealth {
            healthy: code.is_none(),
            cause,
            code,
            since: change.1,
            last_success,
        };
        let details = finding.details;
        Some(Component { health, details })
    }

    /// Returns the description of the task's stall, and the time of its last success.
    fn check(&mut self, name: &'static str) -> (Option<String>, Option<Timestamp>) {
        self.judged.insert(name);
        match self
            .tasks
            .iter()
            .find(|task| task.name == name && task.max_age.is_some())
        {
            Some(task) => (describe_stall(task), task.since_success.map(|age| self.now - age)),
            None => (Some(format!("the task {name:?} is not running")), None),
        }
    }

    /// Returns the finding for all tasks that are no component's evidence. It must be the last one.
    pub(super) fn other_tasks(&self, evidence: &'static str) -> Finding<TasksDetails> {
        let others = self.tasks.iter().filter(|task| !self.judged.contains(task.name));
        let stalls: Vec<String> = others.filter_map(describe_stall).collect();
        let problem = (!stalls.is_empty()).then(|| (CauseCode::TaskStalled, stalls.join("; ")));
        let listed = self
            .tasks
            .iter()
            .filter(|task| task.max_age.is_some() || task.overdue.is_some());
        let tasks = listed.map(|task| TaskDetails {
            name: task.name.to_owned(),
            seconds_since_success: task.since_success.map(|age| age.as_secs()),
            max_age_seconds: task.max_age.map(|age| age.as_secs()),
            overdue: task.overdue.is_some(),
            failed_rounds: task.failures,
        });
        Finding::new(evidence, problem, TasksDetails { tasks: tasks.collect() })
    }
}

fn describe_stall(task: &TaskProgress) -> Option<String> {
    let seconds = task.overdue?.as_secs();
    Some(format!("the task {:?} has not succeeded for {seconds} s", task.name))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn task(name: &'static str, is_overdue: bool) -> TaskProgress {
        TaskProgress {
            name,
            since_success: Some(Duration::from_secs(200)),
            failures: 0,
            wakeups: 0,
            max_age: Some(Duration::from_secs(if is_overdue { 100 } else { 300 })),
            overdue: is_overdue.then_some(Duration::from_secs(200)),
        }
    }

    #[test]
    fn a_component_without_recent_evidence_is_unhealthy() {
        let mut judge = Judge {
            tasks: vec![task("works", false), task("stalled", true), task("nobody's", true)],
            changes: &mut Changes::new(),
            now: Timestamp::UNIX_EPOCH,
            judged: BTreeSet::new(),
        };
        let mut code = |task, code: Option<CauseCode>| {
            let finding = Finding::new(task, code.map(|code| (code, String::new())), ());
            judge.component("component", finding).unwrap().health.code
        };
        assert_eq!(code("works", None), None);
        assert_eq!(code("stalled", None), Some(CauseCode::TaskStalled));
        assert_eq!(code("missing", None), Some(CauseCode::TaskStalled));
        assert_eq!(
            code("stalled", Some(CauseCode::NodeDrained)),
            Some(CauseCode::TaskStalled)
        );
        assert_eq!(code("stalled", Some(CauseCode::DiskHung)), Some(CauseCode::DiskHung));
        let (_, cause) = judge.other_tasks("works").problem.unwrap();
        assert_eq!(cause, "the task \"nobody's\" has not succeeded for 200 s");
    }
}
