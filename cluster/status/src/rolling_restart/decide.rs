//! Decides the next action of a rolling restart.

use std::time::Duration;

use conclave_cluster_state::NodeId;

use super::{
    RestartKind, RestartRequest, RestartStatus, RestartedNode, RollingRestart, Step, describe, has_pending_decrease,
};
use crate::{ClusterStatus, NodeReport, NodeStatus, Severity};

/// Timeout for one node to restart and for the cluster to become healthy. The node may have a lot to replay.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for a restarted node to report the parameters that its server runs with.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// All inputs to a decision.
pub struct View<'a> {
    pub status: &'a ClusterStatus,
    /// The nodes that are marked as drained.
    pub drained: &'a [NodeId],
    /// Returns the node that can take over a node's roles.
    pub successor: &'a dyn Fn(NodeId) -> Option<NodeId>,
    /// The time since this driver first saw the current step.
    pub step_age: Duration,
    /// How long this driver has seen [`RollingRestart::new_problems`] without a break.
    pub unhealthy_for: Duration,
    pub is_cancelled: bool,
}

/// What the driver does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Wait,
    /// Replace the stored state.
    Store(Box<RollingRestart>),
    SetDrained(NodeId, bool),
    /// Move the leadership and the primary to this node.
    MakeActive(NodeId),
    RequestRestart(NodeId, RestartRequest),
}

impl RollingRestart {
    /// Describes the problems that the restart must wait for. The text is empty if there are none.
    pub fn new_problems(&self, status: &ClusterStatus) -> String {
        // A change of the backup target is complete only when the last node has restarted.
        let errors = status.causes_from(Severity::Error);
        let problems = errors.filter(|cause| !cause.what.ends_with("archive"));
        // One user's request can raise this cause, and a restart is often its remedy.
        let problems = problems.filter(|cause| cause.code != crate::CauseCode::InternalErrors);
        describe(problems.filter(|cause| !self.known_problems.contains(&cause.what)))
    }

    /// Returns the next action of a running restart.
    pub fn decide(&self, view: &View<'_>) -> Action {
        let Some(step) = self.steps.first() else {
            return self.store(Self::end);
        };
        if view.is_cancelled && self.failure.is_none() {
            return self.fail("the restart was interrupted".into());
        }
        let name = match step {
            Step::Undrain => return self.undrain(view),
            Step::Drain { node, .. } | Step::Restart { node, .. } => node,
        };
        let Some(node) = view.status.node(name) else {
            // The node has been removed from the cluster.
            return self.store(Self::finish_step);
        };
        match step {
            Step::Restart { kind, replaces, .. } => self.restart(view, node, *kind, replaces.as_deref()),
            Step::Drain { was_idle, .. } => self.drain(view, node, *was_idle),
            Step::Undrain => self.undrain(view),
        }
    }

    fn drain(&self, view: &View<'_>, node: &NodeStatus, was_idle: bool) -> Action {
        let name = &node.name;
        // Another node may fail during a long wait, and this one must not restart then.
        let is_healthy = self.new_problems(view.status).is_empty();
        let Some(work) = node
            .report
            .as_ref()
            .and_then(NodeReport::executor)
            .filter(|_| is_healthy)
        else {
            return self.wait_or_fail(view, view.unhealthy_for, "a healthy cluster");
        };
        let timeout = self.options.workflow_timeout_seconds.map(Duration::from_secs);
        let has_timed_out = timeout.is_some_and(|timeout| view.step_age >= timeout);
        let is_idle = work.drained && work.running == 0;
        if has_timed_out || (is_idle && was_idle) {
            if self.must_wait_for_broker(node) {
                let message = format!("waiting for the logs and events in the broker of {name}");
                return self.announce(message, Action::Wait);
            }
            return self.store(Self::finish_step);
        }
        if is_idle != was_idle {
            return self.store(|next| {
                next.steps[0] = Step::Drain {
                    node: name.clone(),
                    was_idle: is_idle,
                }
            });
        }
        let has_custom_workflows = work.custom_workflows > 0;
        let is_waiting = has_custom_workflows || work.drained;
        let can_take_work = |other: &NodeStatus| other.id != node.id && !view.drained.contains(&other.id);
        // A workflow may wait for executions that it starts, and perhaps only this node can run them.
        let must_take_work = has_custom_workflows && !view.status.nodes.iter().any(can_take_work);
        let is_marked = view.drained.contains(&node.id);
        match (self.drained.is_some(), is_marked, must_take_work) {
            (true, true, true) => Action::SetDrained(node.id, false),
            (true, false, false) => Action::SetDrained(node.id, true),
            (false, false, false) => self.store(|next| next.drained = Some(name.clone())),
            _ if is_waiting => self.announce(format!("waiting for custom workflows on {name}"), Action::Wait),
            _ => Action::Wait,
        }
    }

    /// The restart may activate another version of RabbitMQ, which starts with empty queues. A broker that was already
    /// unhealthy is not awaited, because its backlog may only shrink after the restart.
    fn must_wait_for_broker(&self, node: &NodeStatus) -> bool {
        let backlog = node.report.as_ref().and_then(NodeReport::broker_backlog).unwrap_or(0);
        backlog > 0 && !self.known_problems.contains(&format!("{}/broker", node.name))
    }

    fn restart(&self, view: &View<'_>, node: &NodeStatus, kind: RestartKind, replaces: Option<&str>) -> Action {
        let name = &node.name;
        let waiting = || self.wait_or_fail(view, view.step_age, &format!("{name} to restart"));
        let is_healthy = self.new_problems(view.status).is_empty();
        let Some(report) = node.report.as_ref().filter(|_| is_healthy) else {
            return waiting();
        };
        let Some(current) = incarnation(report, kind) else {
            return waiting();
        };
        if replaces.is_some_and(|replaced| replaced != current) {
            return self.store(|next| next.record_restart(name, kind, view.step_age));
        }
        if view.step_age >= STEP_TIMEOUT {
            return waiting();
        }
        if kind == RestartKind::PostgresIfNotLowered && replaces.is_none() {
            let server = report.managed_postgres();
            let has_reported = server.is_some_and(|server| !server.parameters.running.is_empty());
            if has_reported && !has_pending_decrease(report) {
                return self.store(Self::finish_step);
            }
            if view.step_age < REPORT_TIMEOUT {
                return Action::Wait;
            }
        }
        if must_hand_over(view.status, node, kind) {
            return self.hand_over(view, node);
        }
        if replaces.is_none() {
            return self.store(|next| {
                next.message = format!("restarting {name}");
                next.steps[0] = Step::Restart {
                    node: name.clone(),
                    kind,
                    replaces: Some(current),
                };
            });
        }
        let request = RestartRequest {
            id: format!("{}/{current}", self.id.as_deref().unwrap_or_default()),
            postgres_only: kind != RestartKind::Manager,
            at: report.clock,
        };
        Action::RequestRestart(node.id, request)
    }

    fn hand_over(&self, view: &View<'_>, node: &NodeStatus) -> Action {
        let successor = (view.successor)(node.id);
        match view.status.nodes.iter().find(|other| Some(other.id) == successor) {
            Some(successor) => {
                let message = format!("making {} the active node", successor.name);
                self.announce(message, Action::MakeActive(successor.id))
            }
            // A standby that has just restarted may not be eligible yet.
            None if view.step_age < REPORT_TIMEOUT => Action::Wait,
            None => self.fail(format!(
                "{} is the active node and no other node can take over: a two-node cluster has only one voter. Join a \
                 third node first",
                node.name
            )),
        }
    }

    fn undrain(&self, view: &View<'_>) -> Action {
        let node = self.drained.as_deref().and_then(|name| view.status.node(name));
        if let Some(node) = node {
            if view.drained.contains(&node.id) {
                return Action::SetDrained(node.id, false);
            }
            let work = node.report.as_ref().and_then(NodeReport::executor);
            if work.is_some_and(|work| work.drained) && view.step_age < REPORT_TIMEOUT {
                return Action::Wait;
            }
        }
        self.store(|next| {
            next.drained = None;
            next.finish_step();
        })
    }

    fn wait_or_fail(&self, view: &View<'_>, waited: Duration, awaited: &str) -> Action {
        if waited < STEP_TIMEOUT {
            return Action::Wait;
        }
        self.fail(format!(
            "timed out after {} s waiting for {awaited}: {}. No more nodes were restarted; run the command again when \
             the cluster is healthy",
            STEP_TIMEOUT.as_secs(),
            self.new_problems(view.status)
        ))
    }

    /// Stores a message before `action` is taken.
    fn announce(&self, message: String, action: Action) -> Action {
        if self.message == message {
            return action;
        }
        self.store(|next| next.message = message)
    }

    fn fail(&self, reason: String) -> Action {
        Action::Store(self.failed(reason).into())
    }

    /// Returns the state that restarts no more nodes.
    #[must_use]
    pub fn failed(&self, reason: String) -> Self {
        Self {
            revision: self.revision + 1,
            failure: Some(reason),
            steps: vec![Step::Undrain],
            ..self.clone()
        }
    }

    fn store(&self, change: impl FnOnce(&mut Self)) -> Action {
        let mut next = self.clone();
        next.revision += 1;
        change(&mut next);
        Action::Store(next.into())
    }

    fn finish_step(&mut self) {
        self.steps.remove(0);
    }

    fn record_restart(&mut self, name: &str, kind: RestartKind, duration: Duration) {
        if kind != RestartKind::PostgresIfNotLowered {
            self.restarted.push(RestartedNode {
                node: name.to_owned(),
                in_place: kind == RestartKind::PrimaryInPlace,
                milliseconds: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            });
        }
        self.finish_step();
    }

    fn end(&mut self) {
        let names: Vec<&str> = self.restarted.iter().map(|restarted| restarted.node.as_str()).collect();
        (self.status, self.message) = match &self.failure {
            Some(failure) => (RestartStatus::Failed, failure.clone()),
            None => (
                RestartStatus::Finished,
                format!("restarted {}, one at a time", names.join(", ")),
            ),
        };
    }
}

/// Returns a value that changes with each restart: PostgreSQL's process, or the manager's start time.
fn incarnation(report: &NodeReport, kind: RestartKind) -> Option<String> {
    match kind {
        RestartKind::Manager => Some(report.started_at?.to_string()),
        _ => Some(report.managed_postgres()?.process?.to_string()),
    }
}

fn must_hand_over(status: &ClusterStatus, node: &NodeStatus, kind: RestartKind) -> bool {
    let is_primary = status.primary().is_some_and(|primary| primary.id == node.id);
    let is_leader = status.leader.as_ref().is_some_and(|leader| leader.id == node.id);
    let holds_role = match kind {
        RestartKind::Manager => is_primary || is_leader,
        RestartKind::Postgres | RestartKind::PostgresIfNotLowered => is_primary,
        RestartKind::PrimaryInPlace => false,
    };
    holds_role && status.nodes.len() > 1
}
