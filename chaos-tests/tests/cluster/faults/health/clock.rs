//! Schedules and backups continue after a clock that was ahead has been corrected.

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{TestCluster, clocks, database_only, wait_for};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{TIMEOUT, has_cause};
use crate::faults::backup::BackupDir;

const JUMP: SignedDuration = SignedDuration::from_hours(30 * 24);

fn is_ahead(time: &Value) -> bool {
    let time: Timestamp = time.as_str().unwrap().parse().unwrap();
    time > conclave_runtime::clock::now() + JUMP / 2
}

/// Returns the backups, oldest first.
fn backups(test: &TestCluster) -> Vec<Value> {
    let list = test.conclave(1, &["backup", "list"]).unwrap_or_default();
    list["databases"][0]["backups"].as_array().cloned().unwrap_or_default()
}

/// Returns the result of a query. It runs on the node's host, because logins from other hosts require TLS.
fn query(test: &TestCluster, hosts: &Hosts, statement: &str) -> String {
    let database = test.database(1);
    let namespace = hosts.namespace(1);
    let run = || {
        Hosts::enter(&namespace).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(database.run(statement)).unwrap().remove(0)
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

#[test]
fn schedules_and_backups_continue_after_the_clock_was_ahead() {
    let Some(hosts) = Hosts::new(1) else { return };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let backups = BackupDir::new();
        let mut config = database_only();
        let backup = backups.section(json!({"schedule": "0 3 * * *", "segment_seconds": 5, "keep": 2}));
        config.insert("backup".into(), backup);
        config.insert("retention".into(), json!({"events_days": 7}));
        let test = TestCluster::on_hosts_with_clocks(&hosts, 2048, config).await;
        check_recovery(&test, &hosts).await;
    });
}

async fn check_recovery(test: &TestCluster, hosts: &Hosts) {
    let api = test.api(1);
    api.deploy("app", "node_templates: {node: {type: cloudify.nodes.Root}}", &[])
        .await;
    let schedule = json!({"workflow_id": "start", "since": "2026-01-01", "recurrence": "2 seconds"});
    api.send("PUT /execution-schedules/tick?deployment_id=app", schedule)
        .await;
    let count = async |condition: &str| {
        let count = query(
            test,
            hosts,
            &format!("SELECT count(*) FROM executions WHERE {condition}"),
        );
        (count != "0").then_some(count)
    };
    wait_for("the first backup", TIMEOUT, || async { backups(test).pop() }).await;

    let node = test.cluster.layout().node(1).dir;
    clocks::set_offset(&node, JUMP.as_secs()).unwrap();
    let has_future_backup = || async { backups(test).pop().filter(|newest| is_ahead(&newest["began_at"])) };
    wait_for("a backup in the future", TIMEOUT, has_future_backup).await;
    let in_future = format!("occurrence > '{}'", conclave_runtime::clock::now() + JUMP / 2);
    wait_for("an occurrence in the future", TIMEOUT, || count(&in_future)).await;
    let is_distrusted = query(test, hosts, "SELECT health.trusted_now() < now() - interval '29 days'");
    assert_eq!(is_distrusted, "t", "nothing is deleted by the wrong time");

    clocks::set_offset(&node, 0).unwrap();
    let corrected_at = conclave_runtime::clock::now();
    let since_correction = format!("occurrence BETWEEN '{corrected_at}' AND now()");
    wait_for("the schedule to continue", TIMEOUT, || count(&since_correction)).await;
    let has_new_backup = || async {
        let all = backups(test);
        let is_newest_right = !is_ahead(&all.last()?["began_at"]);
        (all.len() == 2 && is_newest_right).then_some(all)
    };
    assert!(is_ahead(
        &wait_for("a new backup", TIMEOUT, has_new_backup).await[0]["began_at"]
    ));
    test.wait_for_cause(1, "backup_from_future").await;
    test.conclave(1, &["backup", "create", "--keep", "2"]).unwrap();
    test.wait_for_status(1, "the warning to end", |status| {
        !has_cause(status, "backup_from_future")
    })
    .await;
    let is_repaired = || async {
        count("created_at > now() OR ended_at > now()")
            .await
            .is_none()
            .then_some(())
    };
    wait_for("the executions' times to be corrected", TIMEOUT, is_repaired).await;
}
