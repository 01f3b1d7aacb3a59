//! Takes the recorder's decisions through planned work, failures, and failures during planned work.

use conclave_cluster_state::database::{ChangeKind, DatabaseCommand, Lsn};
use conclave_cluster_state::settings::{FAILOVER_PAUSED, JOIN_ATTEMPT, LATEST_DRILL, NODE_DRAINED, POSTGRES_PARAMETER};
use conclave_cluster_state::{
    Command, JoinAttempt, NodeCondition, NodeId, NodeRecord, Origin, PlannedStop, PlannedSwitchover, PlannedTransfer,
    RequestTopic, StopKind, TokenId, Trigger,
};
use conclave_consensus::{IrreversibleStep, StepKind};
use conclave_status::example::record;
use conclave_status::{Cause, CauseCode, DrillLock, FailoverTrigger, FaultWindow, Outage, OutageCause, Severity};
use jiff::{SignedDuration, Timestamp};

use super::changes::{Changes, LeaderView, Summary};
use super::tests::Log;
use super::{EventKind, HistoryEvent};

fn alice() -> Origin {
    Origin::new(Trigger::Command).by("alice")
}

fn unreachable(node: &str) -> Cause {
    Cause::new(CauseCode::NodeUnreachable, node, "no response", None)
}

/// Three nodes, of which node1 begins as the leader and the primary.
struct Cluster {
    log: Log,
    summary: Summary,
    now: Timestamp,
    leader: u64,
    term: u64,
    causes: Vec<Cause>,
    previous_causes: Vec<Cause>,
    steps: Vec<IrreversibleStep>,
    learners: Vec<NodeId>,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            log: Log::default(),
            summary: Summary::default(),
            now: "2026-11-10T03:12:00Z".parse().unwrap(),
            leader: 1,
            term: 1,
            causes: Vec::new(),
            previous_causes: Vec::new(),
            steps: Vec::new(),
            learners: Vec::new(),
        };
        (1..=3).for_each(|id| cluster.add_node(record(id)));
        cluster.database(DatabaseCommand::Bootstrap {
            primary: NodeId(1),
            system_id: "1".into(),
        });
        let epoch = cluster.claim(ChangeKind::QuorumMembers([1, 2, 3].map(NodeId).into()));
        cluster.commit(epoch);
        cluster.record();
        cluster
    }

    fn add_node(&mut self, node: NodeRecord) {
        self.log.state.reinstate_node(0, node);
    }

    /// Admits a node with a token of alice.
    fn admit(&mut self, node: NodeRecord) {
        let token_id = TokenId("abc".into());
        self.log
            .apply(RequestTopic::JoinToken(&token_id).record(alice(), self.now));
        let attempt = JoinAttempt {
            token_id,
            request_hash: String::new(),
            expires_at: self.now,
        };
        self.log.apply(JOIN_ATTEMPT.of(&node.name).put(&attempt));
        self.add_node(node);
    }

    fn database(&mut self, command: DatabaseCommand) {
        self.log.apply(Command::Database(command));
    }

    fn claim(&mut self, kind: ChangeKind) -> u64 {
        let epoch = self.log.state.database().last_epoch + 1;
        self.database(DatabaseCommand::Claim { epoch, kind });
        epoch
    }

    fn commit(&mut self, epoch: u64) {
        let switch_lsn = None;
        self.database(DatabaseCommand::Commit { epoch, switch_lsn });
    }

    fn timeline(&self) -> u32 {
        self.log.state.database().replication_config.as_ref().unwrap().timeline
    }

    fn promote(&mut self, epoch: u64, node: u64) {
        self.database(DatabaseCommand::Choose {
            epoch,
            node: NodeId(node),
            parent: self.timeline(),
            at: Lsn(0),
        });
        self.commit(epoch);
    }

    /// Announces and begins a `set-active`, and returns its epoch.
    fn begin_switchover(&mut self, to: u64) -> u64 {
        let to = NodeId(to);
        let (at, origin) = (self.now, alice());
        let epoch = self.log.state.database().last_epoch + 1;
        self.log.apply(PlannedSwitchover { epoch, at, origin }.command());
        let (term, origin) = (self.term, alice());
        self.log.apply(PlannedTransfer { term, to, at, origin }.command());
        self.claim(ChangeKind::Switchover(to))
    }

    fn fail_over(&mut self, to: u64) {
        let epoch = self.claim(ChangeKind::Failover);
        self.log
            .apply(FailoverTrigger::ManagerStopped.store_command(self.timeline()));
        self.promote(epoch, to);
    }

    fn elect(&mut self, leader: u64) {
        self.leader = leader;
        self.term += 1;
    }

    fn declare(&mut self, node: u64, alive: bool) {
        let node = NodeId(node);
        self.log.apply(Command::DeclareNode { node, alive });
    }

    fn stop(&mut self, node: u64, kind: StopKind) -> PlannedStop {
        let primary = self.log.state.database().most_advanced_node();
        let stop = PlannedStop {
            kind,
            origin: alice(),
            at: self.now,
            until: self.now,
            returned_at: None,
            leader_term: (self.leader == node).then_some(self.term),
            primary_timeline: (primary == Some(NodeId(node))).then(|| self.timeline()),
        };
        self.log.apply(stop.command(NodeId(node)));
        self.declare(node, false);
        stop
    }

    fn start(&mut self, node: u64, mut stop: PlannedStop) {
        stop.returned_at = Some(self.now);
        self.log.apply(stop.command(NodeId(node)));
    }

    fn inject(&mut self, kind: &str, node: &str) {
        let lock = DrillLock {
            run: uuid::Uuid::nil(),
            until: self.now + SignedDuration::from_secs(40),
            drill: Some(7),
            fault: Some(FaultWindow {
                node: node.into(),
                from: self.now,
                until: self.now + SignedDuration::from_secs(20),
                kind: kind.into(),
                has_primary: node == "node1",
            }),
            requested_by: Some(alice()),
        };
        self.log.apply(lock.store_command());
    }

    fn request(&mut self, command: Command) {
        let topic = RequestTopic::of(&command).unwrap();
        self.log.apply(topic.record(alice(), self.now));
        self.log.apply(command);
    }

    fn wait(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
    }

    /// Runs one pass of the recorder, with a sample of the causes.
    fn record(&mut self) -> Vec<HistoryEvent> {
        let previous = std::mem::replace(&mut self.previous_causes, self.causes.clone());
        let nodes = self.log.state.nodes().values();
        let voters = nodes.filter(|node| !self.learners.contains(&node.id));
        let leader = LeaderView {
            name: format!("node{}", self.leader),
            term: self.term,
            voters: Some(voters.map(|node| node.name.clone()).collect()),
            quorum_lost_at: None,
            samples: Some((previous.as_slice(), self.causes.as_slice())),
            steps: std::mem::take(&mut self.steps),
        };
        let changes = Changes::since(&self.summary, &self.log.state, leader, self.now).unwrap();
        self.summary = changes.summary;
        changes.events
    }

    /// Runs two passes, so that causes are confirmed.
    fn events(&mut self) -> Vec<HistoryEvent> {
        [self.record(), self.record()].concat()
    }

    #[track_caller]
    fn expect(&mut self, expected: &[(EventKind, Trigger)]) -> Vec<HistoryEvent> {
        let events = self.events();
        let found: Vec<_> = events.iter().map(|event| (event.kind, event.origin.trigger)).collect();
        assert_eq!(found, expected, "{events:#?}");
        for event in events.iter().filter(|event| event.planned) {
            assert_eq!(event.origin.account.as_deref(), Some("alice"), "{event:?}");
            assert_eq!(event.severity, None, "{event:?}");
        }
        events
    }

    /// Records an outage that has just ended, and returns whether it counts as planned.
    fn is_outage_planned(&mut self, start: Timestamp, cause: OutageCause, primary_after: &str) -> bool {
        let outage = Outage {
            start,
            end: self.now,
            seconds: self.now.duration_since(start).as_secs_f64(),
            count: 1,
            cause,
            planned: false,
            drill: false,
            primary_before: "node1".into(),
            primary_after: primary_after.into(),
        };
        for command in outage.record_commands(&self.log.state).unwrap() {
            self.log.apply(command);
        }
        Outage::ended_since(&self.log.state, self.now).unwrap()[0].planned
    }
}

#[test]
fn new_leader_records_the_whole_failover_with_its_trigger() {
    let mut cluster = Cluster::new();
    cluster.elect(2);
    cluster.declare(1, false);
    cluster.fail_over(2);
    let events = cluster.events();
    assert_eq!(events[2].failover_trigger, Some(FailoverTrigger::ManagerStopped));
    let texts: Vec<String> = events.into_iter().map(|event| event.published(None).text).collect();
    let expected = [
        "node2 was elected leader in term 2 (unplanned: node1 lost the leadership)",
        "node1 is down (unplanned: it does not respond to the leader)",
        "node2 is the PostgreSQL primary on timeline 2, after node1 (unplanned: The manager on node1 was not running)",
    ];
    assert_eq!(texts, expected);
}

#[test]
fn switchover_names_its_account_and_does_not_excuse_the_next_failover() {
    let mut cluster = Cluster::new();
    let epoch = cluster.begin_switchover(2);
    cluster.promote(epoch, 2);
    cluster.elect(2);
    cluster.expect(&[
        (EventKind::LeaderElected, Trigger::Command),
        (EventKind::PrimaryChanged, Trigger::Command),
    ]);
    cluster.elect(3);
    cluster.fail_over(3);
    cluster.expect(&[
        (EventKind::LeaderElected, Trigger::Failure),
        (EventKind::PrimaryChanged, Trigger::Failure),
    ]);
}

#[test]
fn failure_that_interrupts_a_switchover_is_a_failure() {
    let mut cluster = Cluster::new();
    cluster.begin_switchover(2);
    cluster.fail_over(2);
    cluster.expect(&[(EventKind::PrimaryChanged, Trigger::Failure)]);
}

#[test]
fn handover_of_an_unfit_node_is_automatic() {
    let mut cluster = Cluster::new();
    let condition = NodeCondition {
        low_disk: true,
        ..NodeCondition::default()
    };
    cluster.log.apply(condition.report(NodeId(1)));
    let epoch = cluster.claim(ChangeKind::Switchover(NodeId(2)));
    cluster.promote(epoch, 2);
    cluster.elect(2);
    cluster.expect(&[
        (EventKind::LeaderElected, Trigger::Automatic),
        (EventKind::PrimaryChanged, Trigger::Automatic),
    ]);
}

#[test]
fn clean_stop_without_a_handover_is_planned_until_the_node_returns() {
    let mut cluster = Cluster::new();
    let stop = cluster.stop(1, StopKind::ManagerStop);
    cluster.elect(2);
    cluster.fail_over(2);
    cluster.causes = vec![unreachable("node1")];
    cluster.expect(&[
        (EventKind::LeaderElected, Trigger::Command),
        (EventKind::NodeStopped, Trigger::Command),
        (EventKind::PrimaryChanged, Trigger::Command),
        (EventKind::CauseStarted, Trigger::Command),
    ]);
    cluster.wait(86_400);
    cluster.start(1, stop);
    cluster.expect(&[]);
    cluster.declare(1, true);
    cluster.causes.clear();
    cluster.expect(&[
        (EventKind::NodeUp, Trigger::Command),
        (EventKind::CauseEnded, Trigger::Command),
    ]);
    cluster.declare(1, false);
    cluster.causes = vec![unreachable("node1")];
    cluster.expect(&[
        (EventKind::NodeDown, Trigger::Failure),
        (EventKind::CauseStarted, Trigger::HealthCheck),
    ]);
}

#[test]
fn node_that_does_not_return_from_its_restart_has_failed() {
    let mut cluster = Cluster::new();
    cluster.stop(3, StopKind::ManagerRestart);
    cluster.causes = vec![unreachable("node3")];
    cluster.events();
    cluster.wait(301);
    let events = cluster.expect(&[
        (EventKind::NodeDown, Trigger::Failure),
        (EventKind::CauseStarted, Trigger::HealthCheck),
    ]);
    assert_eq!(events[1].severity, Some(Severity::Error));
}

#[test]
fn planned_stop_excuses_neither_another_node_nor_an_unrelated_cause() {
    let mut cluster = Cluster::new();
    cluster.stop(3, StopKind::ManagerRestart);
    cluster.events();
    cluster.causes = vec![
        Cause::new(CauseCode::DiskLow, "node3/disk", "", None),
        Cause::new(CauseCode::PostgresUnhealthy, "node1/postgres", "", None),
        unreachable("node2"),
    ];
    cluster.declare(2, false);
    cluster.fail_over(1);
    cluster.expect(&[
        (EventKind::NodeDown, Trigger::Failure),
        (EventKind::PrimaryChanged, Trigger::Failure),
        (EventKind::CauseStarted, Trigger::HealthCheck),
        (EventKind::CauseStarted, Trigger::HealthCheck),
        (EventKind::CauseStarted, Trigger::HealthCheck),
    ]);
}

#[test]
fn cause_belongs_to_the_latest_work_that_explains_it() {
    let mut cluster = Cluster::new();
    let mut earlier = cluster.stop(2, StopKind::ManagerRestart);
    earlier.origin.trigger = Trigger::RollingRestart;
    cluster.start(2, earlier);
    cluster.declare(2, true);
    cluster.wait(20);
    cluster.stop(3, StopKind::ManagerStop);
    cluster.events();
    cluster.causes = vec![Cause::new(CauseCode::NoRedundancy, "cluster/redundancy", "", None)];
    cluster.expect(&[(EventKind::CauseStarted, Trigger::Command)]);
}

#[test]
fn lost_redundancy_is_no_longer_planned_when_another_node_fails_before_it_is_declared_down() {
    let database_failure = Cause::new(CauseCode::PostgresUnhealthy, "node3/postgres", "", None);
    for failure in [unreachable("node3"), database_failure] {
        let mut cluster = Cluster::new();
        let restart = cluster.stop(2, StopKind::ManagerRestart);
        cluster.start(2, restart);
        cluster.declare(2, true);
        cluster.events();
        cluster.causes = vec![Cause::new(CauseCode::NoRedundancy, "cluster/redundancy", "", None)];
        cluster.expect(&[(EventKind::CauseStarted, Trigger::Command)]);
        cluster.wait(2);
        cluster.causes.push(failure);
        let events = cluster.expect(&[(EventKind::CauseStarted, Trigger::HealthCheck); 2]);
        assert_eq!(events[0].code, Some(CauseCode::NoRedundancy));
    }
}

#[test]
fn old_restart_of_a_primary_that_kept_its_timeline_does_not_excuse_a_failover() {
    let mut cluster = Cluster::new();
    let stop = cluster.stop(1, StopKind::ManagerRestart);
    cluster.start(1, stop);
    cluster.declare(1, true);
    cluster.events();
    cluster.wait(3600);
    cluster.fail_over(2);
    cluster.expect(&[(EventKind::PrimaryChanged, Trigger::Failure)]);
}

#[test]
fn drill_is_announced_and_owns_only_its_own_fault() {
    let mut cluster = Cluster::new();
    cluster.inject("kill", "node1");
    cluster.elect(2);
    cluster.declare(1, false);
    cluster.fail_over(2);
    let events = cluster.expect(&[
        (EventKind::DrillStarted, Trigger::Drill),
        (EventKind::DrillFault, Trigger::Drill),
        (EventKind::LeaderElected, Trigger::Drill),
        (EventKind::NodeDown, Trigger::Drill),
        (EventKind::PrimaryChanged, Trigger::Drill),
    ]);
    assert!(events.iter().all(|event| event.origin.drill == Some(7)));
    cluster.declare(1, true);
    cluster.declare(3, false);
    cluster.log.apply(LATEST_DRILL.put(&(7, true)));
    cluster.expect(&[
        (EventKind::NodeUp, Trigger::Drill),
        (EventKind::NodeDown, Trigger::Failure),
        (EventKind::DrillFinished, Trigger::Drill),
    ]);
    cluster.wait(30);
    cluster.declare(1, false);
    cluster.expect(&[(EventKind::NodeDown, Trigger::Failure)]);
}

#[test]
fn crash_during_a_switchover_drill_is_a_failure() {
    let mut cluster = Cluster::new();
    cluster.inject("switchover", "node1");
    cluster.events();
    cluster.declare(1, false);
    cluster.fail_over(2);
    cluster.expect(&[
        (EventKind::NodeDown, Trigger::Failure),
        (EventKind::PrimaryChanged, Trigger::Failure),
    ]);
}

#[test]
fn requests_name_their_account() {
    let mut cluster = Cluster::new();
    cluster.request(NODE_DRAINED.of(2).put(&true));
    cluster.request(FAILOVER_PAUSED.put(&true));
    cluster.request(POSTGRES_PARAMETER.of("work_mem").put(&"8MB".to_owned()));
    cluster
        .log
        .apply(RequestTopic::MaintenanceMode.record(alice(), cluster.now));
    cluster.causes = vec![
        Cause::new(CauseCode::NodeDrained, "node2/executor", "", None),
        Cause::new(CauseCode::FailoverPaused, "cluster/failover", "", None),
        Cause::new(CauseCode::MaintenanceMode, "cluster/maintenance", "", None),
    ];
    let kinds = [
        EventKind::NodeDrained,
        EventKind::SettingsChanged,
        EventKind::SettingsChanged,
        EventKind::CauseStarted,
        EventKind::CauseStarted,
        EventKind::CauseStarted,
    ];
    cluster.expect(&kinds.map(|kind| (kind, Trigger::Command)));
}

#[test]
fn join_and_removal_name_their_account() {
    let mut cluster = Cluster::new();
    cluster.admit(record(4));
    let step = (EventKind::IrreversibleStep, Trigger::Command);
    cluster.expect(&[(EventKind::NodeJoined, Trigger::Command), step, step]);

    let mut removal = IrreversibleStep::new(StepKind::NodeRemoved, "node4", "", "");
    removal.origin = Some(alice());
    cluster.log.apply(removal.command());
    cluster.log.apply(Command::RemoveNode(NodeId(4)));
    cluster.steps.push(removal);
    cluster.expect(&[step, (EventKind::NodeRemoved, Trigger::Command), step]);
}

#[test]
fn first_start_of_a_new_node_is_planned_unless_it_never_happens() {
    let mut cluster = Cluster::new();
    cluster.learners.push(NodeId(4));
    cluster.admit(record(4));
    cluster.events();
    cluster.declare(4, false);
    cluster.causes = vec![unreachable("node4")];
    cluster.expect(&[(EventKind::CauseStarted, Trigger::Command)]);
    cluster.wait(301);
    cluster.expect(&[
        (EventKind::NodeDown, Trigger::Failure),
        (EventKind::CauseStarted, Trigger::HealthCheck),
    ]);
}

#[test]
fn new_voter_that_fails_is_a_failure() {
    let mut cluster = Cluster::new();
    cluster.admit(record(4));
    cluster.causes = vec![Cause::new(CauseCode::NodeStarting, "node4", "", None)];
    cluster.events();
    cluster.declare(4, false);
    let events = cluster.events();
    assert_eq!((events[0].kind, events[0].planned), (EventKind::NodeDown, false));
}

#[test]
fn replacement_with_the_same_name_is_a_removal_and_a_join() {
    let mut cluster = Cluster::new();
    cluster.admit(record(4));
    cluster.events();
    cluster.log.apply(Command::RemoveNode(NodeId(4)));
    cluster.admit(NodeRecord {
        id: NodeId(5),
        ..record(4)
    });
    let kinds = Vec::from_iter(cluster.events().iter().map(|event| event.kind));
    let expected = [
        EventKind::NodeRemoved,
        EventKind::NodeJoined,
        EventKind::IrreversibleStep,
    ];
    assert_eq!(kinds, expected);
}

#[test]
fn every_irreversible_step_has_a_trigger() {
    let mut cluster = Cluster::new();
    for kind in StepKind::ALL {
        let mut step = IrreversibleStep::new(*kind, "node2", "", "");
        cluster.steps.push(step.clone());
        assert_ne!(cluster.record()[0].origin.trigger, Trigger::Unknown, "{kind:?}");
        step.origin = Some(alice());
        cluster.steps.push(step);
        assert_eq!(cluster.record()[0].origin, alice(), "{kind:?}");
    }
}

#[test]
fn outage_is_planned_only_if_a_clean_stop_began_it_and_the_primary_did_not_fail() {
    // The stopped node, the seconds from its stop to the outage, and the outage's length, cause and last primary.
    for (node, delay, length, cause, primary_after, is_planned) in [
        (1, 1, 3, OutageCause::Failover, "node2", true),
        (1, 1, 20, OutageCause::NodesDown, "node1", true),
        (3, 1, 20, OutageCause::NoQuorum, "node1", true),
        (3, 1, 3, OutageCause::Failover, "node2", false),
        (3, 1, 20, OutageCause::NodesDown, "node1", false),
        (3, 30, 20, OutageCause::NoQuorum, "node1", false),
        (1, -30, 60, OutageCause::NodesDown, "node1", false),
        (1, 1, 3600, OutageCause::NodesDown, "node1", false),
    ] {
        let mut cluster = Cluster::new();
        cluster.stop(node, StopKind::ManagerRestart);
        cluster.wait(delay);
        let start = cluster.now;
        cluster.wait(length);
        let case = format!("node{node}, {delay} s, {cause:?} for {length} s");
        assert_eq!(
            cluster.is_outage_planned(start, cause, primary_after),
            is_planned,
            "{case}"
        );
        let events = cluster.events();
        let pause = events.iter().find(|event| event.kind == EventKind::WritesPaused);
        assert_eq!(
            pause.map(|event| (event.at, event.planned)),
            Some((start, is_planned)),
            "{case}"
        );
    }
}

#[test]
fn cause_starts_and_ends_only_when_two_samples_agree() {
    let mut cluster = Cluster::new();
    let mut sample = |why: Option<&str>| -> Vec<String> {
        cluster.causes = Vec::from_iter(why.map(|why| Cause::new(CauseCode::DiskLow, "node1/disk", why, None)));
        cluster.record().into_iter().map(|event| event.text).collect()
    };
    assert!(sample(Some("90 MB")).is_empty());
    assert_eq!(sample(Some("80 MB")), ["90 MB"]);
    assert!(sample(Some("70 MB")).is_empty(), "new wording is not a new cause");
    assert!(sample(None).is_empty());
    assert_eq!(sample(None), ["resolved: 90 MB"]);
}
