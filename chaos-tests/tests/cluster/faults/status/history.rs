//! The history names the account behind planned work, and tells that work from failures.

use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{TestCluster, database_only, poll_until, wait_for};
use conclave_status::{Availability, CauseCode, OutageCause, PrimaryChangeRecord, Trigger};
use conclave_status_api::{EventKind, HistoryEvent};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `conclave cluster COMMAND` as if alice had called `sudo`.
fn run_as_alice(test: &TestCluster, number: u8, command: &str) -> Value {
    let output = test
        .cluster
        .command(number)
        .arg("cluster")
        .args(command.split(' '))
        .args(["--json", "--config"])
        .arg(test.cluster.layout().node(number).config_file())
        .env("SUDO_USER", "alice")
        .output()
        .unwrap();
    if !output.status.success() {
        test.fail(&format!("{command}: {output:?}"));
    }
    serde_json::from_slice(&output.stdout).unwrap()
}

fn run_twice(test: &TestCluster, number: u8, command: &str) {
    for changed in [true, false] {
        assert_eq!(run_as_alice(test, number, command)["changed"], changed, "{command}");
    }
}

async fn events_after(test: &TestCluster, number: u8, after: u64) -> Option<Vec<HistoryEvent>> {
    let path = format!("/v1/cluster/history?after={after}");
    let page = test.client(number).get_status(&path).await.ok()?;
    Some(serde_json::from_value(page["items"].clone()).unwrap())
}

/// Returns the events after an ID, once one of them has this kind.
pub(crate) async fn wait_for_event(test: &TestCluster, number: u8, after: u64, kind: EventKind) -> Vec<HistoryEvent> {
    let recorded = || async {
        let events = events_after(test, number, after).await?;
        events.iter().any(|event| event.kind == kind).then_some(events)
    };
    match poll_until(TIMEOUT, recorded).await {
        Some(events) => events,
        None => test.fail(&format!(
            "no {kind:?} in {:#?}",
            events_after(test, number, after).await
        )),
    }
}

/// Follows the history through one node.
struct Reader<'a> {
    test: &'a TestCluster,
    number: u8,
    last_id: u64,
}

impl Reader<'_> {
    /// Waits for the next event of a kind, and checks its trigger and account. Port 8500 names no user of the REST API.
    async fn expect(&mut self, kind: EventKind, trigger: Trigger, account: Option<&str>) -> HistoryEvent {
        let events = wait_for_event(self.test, self.number, self.last_id, kind).await;
        let event = events.iter().find(|event| event.kind == kind).unwrap().clone();
        let is_named = event.origin.account.is_some() || event.text.contains("admin");
        assert!(!(event.origin.is_api_user && is_named), "{event:?}");
        let complete = run_as_alice(self.test, self.number, "history")["items"].take();
        let complete: Vec<HistoryEvent> = serde_json::from_value(complete).unwrap();
        let event = complete.into_iter().find(|other| other.id == event.id).unwrap();
        let origin = (event.origin.trigger, event.origin.account.as_deref());
        assert_eq!(origin, (trigger, account), "{kind:?} in {events:#?}");
        self.last_id = event.id;
        event
    }

    async fn expect_move(&mut self, trigger: Trigger, account: Option<&str>) {
        let before = self.last_id;
        let primary = self.expect(EventKind::PrimaryChanged, trigger, account).await;
        self.last_id = before;
        self.expect(EventKind::LeaderElected, trigger, account).await;
        self.last_id = self.last_id.max(primary.id);
        self.skip_recorded().await;
    }

    async fn skip_recorded(&mut self) {
        let events = events_after(self.test, self.number, self.last_id).await.unwrap();
        self.last_id = events.last().map_or(self.last_id, |event| event.id);
    }
}

async fn availability(test: &TestCluster, number: u8) -> Availability {
    serde_json::from_value(test.consul(number).json("/v1/cluster/availability").await.unwrap()).unwrap()
}

async fn assert_nothing_looks_like_a_failure(test: &TestCluster, number: u8, after: u64) {
    let events = events_after(test, number, after).await.unwrap();
    for event in &events {
        eprintln!("{} {:?} {}: {}", event.at, event.kind, event.subject, event.text);
    }
    // A busy machine can stall a commit or a task, which is a real problem and no part of this test.
    let symptoms = [CauseCode::NodeUnreachable, CauseCode::NoPrimary, CauseCode::NodeDrained];
    let is_move_or_stop = |event: &&HistoryEvent| match event.kind {
        EventKind::CauseStarted | EventKind::CauseEnded => event.code.is_some_and(|code| symptoms.contains(&code)),
        EventKind::WritesPaused => false,
        // A former primary may have to rewind its database.
        EventKind::IrreversibleStep => event.origin.trigger != Trigger::Automatic,
        _ => true,
    };
    for event in events.iter().filter(is_move_or_stop) {
        let is_planned = event.planned && event.kind != EventKind::NodeDown && event.severity.is_none();
        assert!(is_planned, "{event:?}");
    }
    let record = availability(test, number).await;
    let mut outages = record.outages.iter();
    let is_expected = outages.all(|outage| outage.planned || outage.cause == OutageCause::DatabaseUnavailable);
    assert!(is_expected && record.failovers.count == 0, "{record:#?}");
    let changes = test.consul(number).json("/v1/cluster/primary-changes").await.unwrap();
    assert!(!changes.to_string().contains("admin"), "{changes}");
    for change in serde_json::from_value::<Vec<PrimaryChangeRecord>>(changes).unwrap() {
        assert!(change.is_planned && change.trigger.is_none(), "{change:?}");
    }
}

async fn move_through_every_interface(test: &TestCluster, history: &mut Reader<'_>) {
    run_twice(test, 1, "set-active node2");
    history.expect_move(Trigger::Command, Some("alice")).await;
    test.wait_for_recovery(1).await;
    test.api(1).send("PATCH /cluster", json!({"master": "node1"})).await;
    history.expect_move(Trigger::RestApi, Some("admin")).await;
    test.wait_for_recovery(1).await;

    let consul = test.consul(1).with_token(&test.consul_token());
    let transfer = consul.send(http::Method::POST, "/v1/operator/raft/transfer-leader?id=2", "");
    assert_eq!(transfer.await.unwrap().0, 200);
    history.expect(EventKind::LeaderElected, Trigger::ConsulApi, None).await;

    test.api(1).send("PUT /cluster/nodes/node3/drain", Value::Null).await;
    history
        .expect(EventKind::NodeDrained, Trigger::RestApi, Some("admin"))
        .await;
    run_twice(test, 1, "undrain node3");
    history
        .expect(EventKind::NodeUndrained, Trigger::Command, Some("alice"))
        .await;
    for command in ["settings set work_mem 8MB", "settings set workflows.stuck_after=1234"] {
        run_as_alice(test, 1, command);
        history
            .expect(EventKind::SettingsChanged, Trigger::Command, Some("alice"))
            .await;
    }
}

async fn restart_all_nodes(test: &TestCluster, history: &mut Reader<'_>) {
    assert_eq!(run_as_alice(test, 1, "restart --rolling")["changed"], true);
    assert_eq!(run_as_alice(test, 1, "restart --cancel")["changed"], false);
    history
        .expect(EventKind::RestartStarted, Trigger::Command, Some("alice"))
        .await;
    for _ in 0..test.cluster.size() {
        history
            .expect(EventKind::NodeStopped, Trigger::RollingRestart, Some("alice"))
            .await;
    }
    history
        .expect(EventKind::RestartFinished, Trigger::Command, Some("alice"))
        .await;
}

async fn move_while_node3_is_stopped(test: &TestCluster, history: &mut Reader<'_>) {
    test.wait_for_recovery(1).await;
    run_as_alice(test, 1, "set-active node1");
    test.wait_for_recovery(1).await;
    test.stop(3).await;
    history.expect(EventKind::NodeStopped, Trigger::Signal, None).await;
    assert_eq!(
        test.status(1).await.unwrap()["stopped_nodes"]["node3"]["trigger"],
        "signal"
    );

    run_twice(test, 1, "set-active node2");
    history.expect_move(Trigger::Command, Some("alice")).await;
    run_twice(test, 1, "drain node2");
    history.expect_move(Trigger::Command, Some("alice")).await;
    run_as_alice(test, 1, "undrain node2");
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_work_names_its_account_and_only_a_crash_looks_like_a_failure() {
    let chat = Receiver::start();
    let mut config = database_only();
    let webhook = json!({"url": chat.url(""), "format": "slack"});
    config.insert("status_api".into(), json!({"webhooks": [webhook]}));
    let test = TestCluster::three_with(config).await;
    assert_eq!(test.wait_for_recovery(1).await, 1);
    let mut history = Reader {
        test: &test,
        number: 1,
        last_id: 0,
    };
    for event in wait_for_event(&test, 1, 0, EventKind::PrimaryChanged).await {
        let is_setup = matches!(event.kind, EventKind::NodeJoined | EventKind::PrimaryChanged);
        assert!(!is_setup || event.origin.account.is_some(), "{event:?}");
    }
    history.skip_recorded().await;
    // On a busy machine, the first leader can step down while the database is being prepared.
    if run_as_alice(&test, 1, "set-active node1")["changed"] == true {
        history
            .expect(EventKind::LeaderElected, Trigger::Command, Some("alice"))
            .await;
    }
    let after_setup = history.last_id;

    move_through_every_interface(&test, &mut history).await;
    restart_all_nodes(&test, &mut history).await;
    move_while_node3_is_stopped(&test, &mut history).await;
    test.cluster.start(3).await.unwrap();
    history.expect(EventKind::NodeUp, Trigger::Signal, None).await;
    assert_eq!(test.wait_for_recovery(1).await, 1);
    assert_nothing_looks_like_a_failure(&test, 1, after_setup).await;
    chat.wait_for("node3 was stopped (rolling restart by alice)").await;

    // This node has only just returned from its planned stop.
    history.skip_recorded().await;
    let before_crash = conclave_runtime::clock::now();
    test.cluster.kill(3);
    let crash = history.expect(EventKind::NodeDown, Trigger::Failure, None).await;

    // The last node has neither a quorum nor a database.
    test.cluster.kill(2);
    let later = run_as_alice(&test, 1, &format!("history --since {before_crash}"));
    assert!(later["items"].as_array().unwrap().contains(&json!(crash)), "{later}");
    let earlier = run_as_alice(&test, 1, &format!("history --since 1y --until {before_crash}"));
    let earlier = earlier["items"].as_array().unwrap();
    assert!(earlier.iter().any(|event| event["id"] == 1) && !earlier.contains(&json!(crash)));
    for query in ["since=soon", "since=2026-11-02&until=2026-11-01"] {
        let response = test.consul(1).get(&format!("/v1/cluster/history?{query}")).await;
        assert_eq!(response.unwrap().0, 400, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_of_a_single_node_is_a_planned_outage_and_its_crash_is_not() {
    let test = TestCluster::minimal(1).await;
    let mut history = Reader {
        test: &test,
        number: 1,
        last_id: 0,
    };
    wait_for("the first heartbeat", TIMEOUT, || async {
        availability(&test, 1).await.availability
    })
    .await;
    wait_for_event(&test, 1, 0, EventKind::PrimaryChanged).await;
    history.skip_recorded().await;
    let after_setup = history.last_id;

    run_as_alice(&test, 1, "restart --rolling --postgres-only");
    history
        .expect(EventKind::RestartFinished, Trigger::Command, Some("alice"))
        .await;
    restart_all_nodes(&test, &mut history).await;
    test.stop(1).await;
    test.cluster.start(1).await.unwrap();
    history.expect(EventKind::NodeUp, Trigger::Signal, None).await;
    let stop_is_recorded = || async {
        let events = events_after(&test, 1, history.last_id).await?;
        let is_pause = |event: &HistoryEvent| event.kind == EventKind::WritesPaused;
        events
            .into_iter()
            .find(|event| is_pause(event) && event.origin.trigger == Trigger::Signal)
    };
    wait_for("the outage of the stop", TIMEOUT, stop_is_recorded).await;
    assert_nothing_looks_like_a_failure(&test, 1, after_setup).await;

    history.skip_recorded().await;
    test.cluster.kill(1);
    let has_exited = || async { test.cluster.manager(1).is_none().then_some(()) };
    wait_for("the killed manager to exit", TIMEOUT, has_exited).await;
    test.cluster.start(1).await.unwrap();
    history.expect(EventKind::LeaderElected, Trigger::Failure, None).await;
    history.expect(EventKind::WritesPaused, Trigger::Failure, None).await;
    assert!(availability(&test, 1).await.unplanned_outage_seconds > 0.0);
}
