//! The manager's signals, and the setting that keeps the primary away from a node.

use std::cell::Cell;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, database_only, wait_for};
use conclave_localcluster::Signal;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);
/// The pause between requests, which is much shorter than a handover.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

async fn wait_for_log(test: &TestCluster, number: u8, text: &str) {
    wait_for(text, TIMEOUT, || async {
        test.log(number).contains(text).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_hands_over_before_it_stops() {
    // With the default timeouts, a node on a busy machine stops being ready because its queries are slow.
    let mut config = database_only();
    config.insert("timeout_scale".into(), 4.into());
    let test = TestCluster::three_with(config).await;
    let primary = test.wait_for_recovery(1).await;
    let other = primary % 3 + 1;
    let client = test.client(other);
    let is_stopped = Cell::new(false);
    let writing = async {
        for number in (0..).take_while(|_| !is_stopped.get()) {
            let written = call(
                &client,
                "POST",
                &format!("/api/v3.1/tenants/tenant{number}"),
                Value::Null,
            )
            .await;
            written.unwrap_or_else(|error| test.fail(&error));
            tokio::time::sleep(REQUEST_INTERVAL).await;
        }
    };
    let probing = async {
        while !is_stopped.get() {
            if !test.is_ready(other).await {
                test.fail(&format!(
                    "node{other} was not ready during the handover: {:?}",
                    test.status(other).await
                ));
            }
            tokio::time::sleep(REQUEST_INTERVAL).await;
        }
    };
    let stopping = async {
        test.stop(primary).await;
        is_stopped.set(true);
    };
    tokio::join!(writing, probing, stopping);
    let switches = wait_for("the record of the switchover", TIMEOUT, || async {
        let switches = call(&client, "GET", "/api/v3.1/cluster/switches", Value::Null)
            .await
            .ok()?;
        switches["items"].as_array().filter(|items| !items.is_empty()).cloned()
    });
    let switches = switches.await;
    assert!(
        switches.iter().all(|switch| switch["is_planned"] == true),
        "{switches:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_applies_never_primary_and_rejects_an_invalid_configuration() {
    let test = TestCluster::minimal(3).await;
    let avoided = test.wait_for_recovery(1).await;
    let manager = test.cluster.manager(avoided).unwrap();
    let file = test.cluster.layout().node(avoided).config_file();
    manager.signal(Signal::SIGUSR1);
    wait_for_log(&test, avoided, "cluster status, as requested by a signal").await;

    let valid = std::fs::read_to_string(&file).unwrap();
    test.configure(avoided, "\ntimeout_scale: 0\n");
    manager.signal(Signal::SIGHUP);
    wait_for_log(&test, avoided, "timeout_scale: must be from 1 to 20").await;
    test.assert_status_matches_writes(&[avoided], &[]).await;

    std::fs::write(&file, format!("{valid}\ndatabase:\n  never_primary: true\n")).unwrap();
    manager.signal(Signal::SIGHUP);
    wait_for_log(&test, avoided, "never_primary: true").await;
    let second = test.wait_for_recovery(avoided).await;
    assert!(second != avoided && manager.is_running());
    let rejected = test
        .conclave(avoided, &["cluster", "set-active", &format!("node{avoided}")])
        .unwrap_err();
    assert!(rejected.contains("database.never_primary"), "{rejected}");

    let third = 6 - avoided - second;
    test.cluster.kill(second);
    let is_active = |status: &Value| status["database"]["primary"] == third && status["leader"]["id"] == third;
    test.wait_for_status(third, "the only allowed node to become active", is_active)
        .await;
    test.assert_status_matches_writes(&[avoided, third], &[]).await;

    manager.signal(Signal::SIGQUIT);
    wait_for("the manager and its PostgreSQL to stop", TIMEOUT, || async {
        (!manager.is_running() && test.cluster.postmaster(avoided).is_none()).then_some(())
    })
    .await;
    test.assert_status_matches_writes(&[], &[third]).await;
}
