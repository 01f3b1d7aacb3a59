//! Runs rolling restarts against a model of a cluster, with lost actions, replaced drivers and failing nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::details::{BrokerDetails, ExecutorDetails, Optional, PostgresDetails};
use crate::example::{assessed, component, stop};
use crate::{LeaderStatus, NodeStatus};

const SEEDS: u64 = 300;
const TICK: Duration = Duration::from_secs(1);
const MAX_TICKS: u64 = 20_000;

#[derive(Default)]
struct Node {
    /// The number of starts, which stands for both kinds of incarnation.
    starts: i32,
    requested_restarts: u32,
    /// The tick until which the node is down.
    down_until: u64,
    /// The tick until which a custom workflow runs on it.
    busy_until: u64,
    /// The tick until which its broker has a backlog.
    backlog_until: u64,
    handled: BTreeSet<String>,
}

struct World {
    rng: StdRng,
    now: u64,
    nodes: Vec<Node>,
    active: NodeId,
    drained: Vec<NodeId>,
    step_since: u64,
    healthy_at: u64,
}

impl World {
    fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.nodes.len() as u64).map(NodeId)
    }

    fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.0 as usize - 1]
    }

    fn is_up(&self, id: NodeId) -> bool {
        self.node(id).down_until <= self.now
    }

    fn fill_report(&self, node: &mut NodeStatus) {
        let model = self.node(node.id);
        let running = usize::from(model.busy_until > self.now);
        let report = node.report.as_mut().unwrap();
        report.started_at = Timestamp::from_second(model.starts.into()).ok();
        report.parts.executor = component(ExecutorDetails {
            running,
            custom_workflows: running,
            drained: self.drained.contains(&node.id),
            ..ExecutorDetails::default()
        });
        let mut messaging = BrokerDetails::default();
        messaging.broker.backlog = Some(u32::from(model.backlog_until > self.now));
        report.parts.broker = component(Optional::Enabled(messaging));
        if let Some(PostgresDetails::Managed(server)) = &mut report.parts.postgres.as_mut().unwrap().details {
            server.process = Some(model.starts);
        }
    }

    fn status(&self) -> ClusterStatus {
        let mut status = assessed(self.nodes.len() as u64, |status, _| {
            status.nodes.iter_mut().for_each(|node| self.fill_report(node));
            self.ids()
                .filter(|id| !self.is_up(*id))
                .for_each(|id| stop(status, id.0));
        });
        status.database.as_mut().unwrap().primary = self.active;
        status.leader = Some(LeaderStatus {
            id: self.active,
            name: format!("node{}", self.active.0),
        });
        status
    }

    fn successor(&self, from: NodeId) -> Option<NodeId> {
        self.ids().find(|id| *id != from && self.is_up(*id))
    }

    fn take_down(&mut self, id: NodeId, ticks: u64) {
        let node = &mut self.nodes[id.0 as usize - 1];
        node.starts += 1;
        node.down_until = self.now + ticks;
        if self.active == id {
            self.active = self.successor(id).unwrap_or(id);
        }
    }

    fn restart(&mut self, id: NodeId, request: RestartRequest, options: RestartOptions) {
        if !self.nodes[id.0 as usize - 1].handled.insert(request.id) {
            return;
        }
        assert!(self.ids().all(|other| self.is_up(other)), "another node is down");
        assert!(self.active != id || self.nodes.len() == 1, "the node is active");
        let may_interrupt = options.postgres_only || options.workflow_timeout_seconds.is_some();
        assert!(
            may_interrupt || self.node(id).busy_until <= self.now,
            "a workflow is running"
        );
        assert!(
            options.postgres_only || self.node(id).backlog_until <= self.now,
            "the broker has a backlog"
        );
        self.nodes[id.0 as usize - 1].requested_restarts += 1;
        let ticks = if self.rng.random_ratio(1, 40) {
            900
        } else {
            self.rng.random_range(1..20)
        };
        self.take_down(id, ticks);
    }

    fn inject_faults(&mut self) {
        if self.rng.random_ratio(1, 300) {
            let id = NodeId(self.rng.random_range(1..=self.nodes.len() as u64));
            let ticks = self.rng.random_range(1..30);
            self.take_down(id, ticks);
        }
        // A new driver has only the stored state.
        if self.rng.random_ratio(1, 1000) {
            self.step_since = self.now;
            self.healthy_at = self.now;
        }
    }

    fn drive(&mut self, state: &mut RollingRestart, is_cancelled: bool) {
        let status = self.status();
        if state.new_problems(&status).is_empty() {
            self.healthy_at = self.now;
        }
        let action = state.decide(&View {
            status: &status,
            drained: &self.drained,
            successor: &|from| self.successor(from),
            step_age: TICK * (self.now - self.step_since) as u32,
            unhealthy_for: TICK * (self.now - self.healthy_at) as u32,
            is_cancelled,
        });
        let is_lost = self.rng.random_ratio(1, 5);
        match action {
            _ if is_lost => {}
            Action::Wait => {}
            Action::Store(next) => {
                if next.steps.len() != state.steps.len() {
                    self.step_since = self.now;
                }
                *state = serde_json::from_value(serde_json::json!(next)).unwrap();
            }
            Action::SetDrained(id, true) => self.drained.push(id),
            Action::SetDrained(id, false) => self.drained.retain(|other| *other != id),
            Action::MakeActive(id) => self.active = id,
            Action::RequestRestart(id, request) => self.restart(id, request, state.options),
        }
    }
}

fn run(seed: u64) -> RollingRestart {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = [1, 3, 3, 5][rng.random_range(0..4)];
    let node = |_| Node {
        busy_until: rng.random_range(0..150),
        backlog_until: rng.random_range(0..150),
        ..Node::default()
    };
    let nodes = (0..size).map(node).collect();
    let options = RestartOptions {
        postgres_only: rng.random_ratio(1, 4),
        workflow_timeout_seconds: rng.random_ratio(1, 4).then_some(10),
    };
    let drained_by_operator = Vec::from_iter(rng.random_ratio(1, 4).then_some(NodeId(1)));
    let cancelled_at = if rng.random_ratio(1, 5) {
        rng.random_range(0..100)
    } else {
        u64::MAX
    };
    let mut world = World {
        rng,
        now: 0,
        nodes,
        active: NodeId(1),
        drained: drained_by_operator.clone(),
        step_since: 0,
        healthy_at: 0,
    };
    let mut state = RollingRestart::plan("run".into(), options, &world.status(), Timestamp::UNIX_EPOCH).unwrap();
    while state.is_running() {
        world.now += 1;
        assert!(world.now < MAX_TICKS, "the restart does not end: {state:?}");
        world.inject_faults();
        world.drive(&mut state, world.now >= cancelled_at);
    }
    assert_eq!(world.drained, drained_by_operator, "{state:?}");
    assert!(world.nodes.iter().all(|node| node.requested_restarts <= 1));
    if state.status == RestartStatus::Finished {
        assert!(world.nodes.iter().all(|node| node.starts > 0), "{state:?}");
        assert_eq!(state.restarted.len(), size);
    }
    state
}

#[test]
fn restarts_end_one_node_at_a_time_and_leave_no_drain() {
    let mut messages = Vec::new();
    let has_run_defaults = conclave_testkit_simulation::run_seeds(SEEDS, |seed| messages.push(run(seed).message));
    for outcome in ["one at a time", "interrupted", "timed out"] {
        assert!(
            !has_run_defaults || messages.iter().any(|message| message.contains(outcome)),
            "no run ends with {outcome:?}"
        );
    }
}

#[test]
fn internal_errors_and_due_restarts_neither_block_nor_delay_a_restart() {
    let plan = |status: &ClusterStatus| {
        RollingRestart::plan("run".into(), RestartOptions::default(), status, Timestamp::UNIX_EPOCH)
    };
    let mut status = assessed(3, |_, _| {});
    let running = plan(&status).unwrap();
    status.causes = vec![
        Cause::new(crate::CauseCode::InternalErrors, "node2/requests", "it is so", None),
        Cause::new(crate::CauseCode::RestartDue, "node3/programs", "it is so", None),
    ];
    assert_eq!(running.new_problems(&status), "");
    plan(&status).unwrap();
}

#[test]
fn only_problems_that_a_restart_worsens_block_it() {
    let plan_with = |subject: &str| {
        let mut status = assessed(3, |_, _| {});
        status.causes.push(Cause::new(
            crate::CauseCode::ComponentUnhealthy,
            subject,
            "it is so",
            None,
        ));
        RollingRestart::plan("run".into(), RestartOptions::default(), &status, Timestamp::UNIX_EPOCH)
    };
    for subject in ["node1/archive", "node2/clock"] {
        assert!(plan_with(subject).unwrap().known_problems.contains(subject));
    }
    for subject in ["node3/postgres", "node3"] {
        assert!(
            plan_with(subject)
                .unwrap_err()
                .ends_with(&format!("{subject}: it is so"))
        );
    }
}

#[test]
fn the_backlog_of_a_broker_that_was_already_unhealthy_does_not_delay_a_restart() {
    let status = assessed(1, |status, _| {
        let mut messaging = BrokerDetails::default();
        messaging.broker.backlog = Some(7);
        let parts = &mut status.nodes[0].report.as_mut().unwrap().parts;
        parts.broker = component(Optional::Enabled(messaging));
        parts.executor = component(ExecutorDetails::default());
    });
    let options = RestartOptions {
        postgres_only: false,
        workflow_timeout_seconds: Some(0),
    };
    let view = View {
        status: &status,
        drained: &[],
        successor: &|_| None,
        step_age: TICK,
        unhealthy_for: Duration::ZERO,
        is_cancelled: false,
    };
    let next = |restart: &RollingRestart| match restart.decide(&view) {
        Action::Store(next) => *next,
        other => panic!("{other:?}"),
    };
    let mut restart = RollingRestart::plan("run".into(), options, &status, Timestamp::UNIX_EPOCH).unwrap();
    assert!(next(&restart).message.ends_with("in the broker of node1"));
    restart.known_problems.insert("node1/broker".into());
    assert!(matches!(next(&restart).steps[0], Step::Restart { .. }));
}

#[test]
fn no_restart_begins_while_another_is_running() {
    let mut status = assessed(3, |_, _| {});
    let state = RollingRestart::plan("run".into(), RestartOptions::default(), &status, Timestamp::UNIX_EPOCH).unwrap();
    status.nodes[2].report.as_mut().unwrap().parts.restart = component(state.unless_interrupted());
    let second = RollingRestart::plan("next".into(), RestartOptions::default(), &status, Timestamp::UNIX_EPOCH);
    assert!(second.unwrap_err().contains("already running"));
}

#[test]
fn a_stored_restart_without_steps_counts_as_interrupted() {
    let stored = r#"{"status": "running", "message": "restarting node2", "updated_at": "2026-01-01T00:00:00Z"}"#;
    let restart = serde_json::from_str::<RollingRestart>(stored)
        .unwrap()
        .unless_interrupted();
    assert_eq!(restart.status, RestartStatus::Failed);
    assert_eq!(restart.message, "interrupted while restarting node2");
}

#[test]
fn no_restart_begins_during_a_drill() {
    let status = assessed(3, |status, _| {
        status.drill = Some(crate::RunningDrill {
            id: Some(7),
            node: None,
        });
    });
    let planned = RollingRestart::plan("run".into(), RestartOptions::default(), &status, Timestamp::UNIX_EPOCH);
    assert!(planned.unwrap_err().contains("drill 7 is running"));
}
