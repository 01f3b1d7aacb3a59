//! Operator actions on a cluster, both deliberate and accidental, and the output that operators see.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, program, wait_for};
use conclave_testkit::{Capability, require};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);

async fn start(test: &TestCluster, number: u8) {
    test.cluster
        .start(number)
        .await
        .unwrap_or_else(|error| test.fail(&error));
    let healthy = test.cluster.wait_healthy(number, TIMEOUT).await;
    healthy.unwrap_or_else(|error| test.fail(&error));
}

/// Makes one change each to the Raft state, the files and the database.
async fn write_changes(test: &TestCluster, name: &str) {
    test.consul(1).put(name, "value").await.unwrap();
    let file = test.cluster.ca_file().display().to_string();
    test.conclave(1, &["files", "put", &file, &format!("global-resources/{name}")])
        .unwrap();
    call(
        &test.client(1),
        "POST",
        &format!("/api/v3.1/tenants/{name}"),
        Value::Null,
    )
    .await
    .unwrap();
}

/// Makes this node active, so that reads return its own data, and asserts that it has the changes called `name`.
async fn assert_has_changes(test: &TestCluster, number: u8, name: &str) {
    let active = test.conclave(1, &["cluster", "set-active", &format!("node{number}")]);
    active.unwrap_or_else(|error| test.fail(&error));
    assert!(test.consul(number).entry(name).await.is_some());
    call(
        &test.client(number),
        "GET",
        &format!("/api/v3.1/tenants/{name}"),
        Value::Null,
    )
    .await
    .unwrap();
    let file = test
        .cluster
        .node(number)
        .data_dir
        .join("resources/global-resources")
        .join(name);
    wait_for("the file", TIMEOUT, || async { file.exists().then_some(()) }).await;
}

async fn check_node_from_old_disk_image_catches_up(test: &TestCluster) {
    let data = test.cluster.node(3).data_dir;
    let image = test.dir().join("image");
    test.stop(3).await;
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(&data)
            .arg(&image)
            .status()
            .unwrap()
            .success()
    );
    start(test, 3).await;
    write_changes(test, "after-the-image").await;
    test.stop(3).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&image, &data).unwrap();
    start(test, 3).await;
    assert_has_changes(test, 3, "after-the-image").await;
}

async fn check_wiped_standby_is_cloned(test: &TestCluster) {
    let primary = test.wait_for_recovery(3).await;
    let standby = primary % 3 + 1;
    write_changes(test, "before-the-wipe").await;
    test.stop(standby).await;
    std::fs::remove_dir_all(test.cluster.node(standby).data_dir.join("postgres/data")).unwrap();
    start(test, standby).await;
    assert_has_changes(test, standby, "before-the-wipe").await;
}

fn corrupt_raft_log(log: &Path) {
    let first = log
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .min()
        .unwrap();
    let mut bytes = std::fs::read(&first).unwrap();
    bytes[60] ^= 0xff;
    std::fs::write(first, bytes).unwrap();
}

async fn check_corrupt_raft_log_is_repaired_unless_format_is_newer(test: &TestCluster) {
    let node = test.cluster.layout().node(2);
    write_changes(test, "before-the-damage").await;
    test.stop(2).await;
    corrupt_raft_log(&node.data_dir().join("raft/log"));
    let format = node.data_dir().join("format");
    let quarantine = node.data_dir().join("raft.damaged");
    std::fs::write(&format, "99\n").unwrap();
    let rejected = test
        .cluster
        .command(2)
        .args(["manager", "--config"])
        .arg(node.config_file())
        .output();
    let stderr = String::from_utf8(rejected.unwrap().stderr).unwrap();
    assert!(stderr.contains("newer conclave") && !quarantine.exists(), "{stderr}");
    std::fs::remove_file(format).unwrap();
    start(test, 2).await;
    assert!(quarantine.exists());
    assert_has_changes(test, 2, "before-the-damage").await;
}

async fn check_additional_certificate_names(test: &TestCluster) {
    let set = |names: &[&str]| test.conclave(1, &[&["cluster", "certificates", "set-names"], names].concat());
    assert!(set(&["no name"]).unwrap_err().contains("\"no name\""));
    let is_trusted = |node| {
        let connect_to = format!("::{}:{}", test.cluster.node(node).address, test.cluster.rest_port());
        let mut curl = Command::new("curl");
        curl.args([
            "--noproxy",
            "*",
            "--connect-to",
            &connect_to,
            "https://manager.test/api/version",
            "--cacert",
        ]);
        curl.arg(test.cluster.ca_file()).output().unwrap().status.success()
    };
    for names in [&["manager.test", "127.0.0.99"][..], &[]] {
        set(names).unwrap();
        let is_done = || (1..=3).all(|node| is_trusted(node) != names.is_empty());
        wait_for("the certificates to be reissued", TIMEOUT, || async {
            is_done().then_some(())
        })
        .await;
    }
}

async fn check_dashboard_metrics(test: &TestCluster, primary: u8) {
    for detail in [
        "free_bytes",
        "expires_in_seconds",
        "lag.node1.bytes",
        "lag.node1.seconds",
        "connections",
        "served.seconds",
    ] {
        wait_for(detail, TIMEOUT, || async {
            let (_, page) = test.consul(primary).get("/metrics").await?;
            page.contains(&format!("detail=\"{detail}\"")).then_some(())
        })
        .await;
    }
}

async fn check_drill_reports_impact_and_cleans_up(test: &TestCluster) {
    let drill = |plan: &[&str]| {
        let mut command = Command::new(program());
        command
            .args(["drill", "--json", "--dir"])
            .arg(test.cluster.layout().dir());
        command.args(plan).output().unwrap()
    };
    let manager = test.cluster.manager(1);
    for (step, expected_error) in [("burn:primary", "is not a valid step"), ("kill:node7", "no such node")] {
        let stderr = String::from_utf8(drill(&["kill:node1", step]).stderr).unwrap();
        assert!(
            stderr.contains(expected_error) && test.cluster.manager(1) == manager,
            "{stderr}"
        );
    }
    let is_root = require(Capability::Root);
    let output = drill(&["kill:primary", if is_root { "cut:primary" } else { "freeze:primary" }]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| test.fail(&format!("{output:?}")));
    for step in [&report["steps"][0], &report["steps"][1]] {
        let is_positive = |field: &str| step[field].as_f64().unwrap() > 0.0;
        assert!(
            ["acknowledged", "failed", "pause_seconds"].into_iter().all(is_positive) && step["lost"] == 0,
            "{step}"
        );
    }
    let sites = call(&test.client(1), "GET", "/api/v3.1/sites", Value::Null)
        .await
        .unwrap();
    assert_eq!(sites["metadata"]["pagination"]["total"], 0);
    assert_eq!(
        test.database(1).run("SELECT count(*) FROM drill_probes").await.unwrap(),
        ["0"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_operator_actions() {
    let test = TestCluster::minimal(3).await;
    check_node_from_old_disk_image_catches_up(&test).await;
    check_wiped_standby_is_cloned(&test).await;
    check_corrupt_raft_log_is_repaired_unless_format_is_newer(&test).await;
    check_dashboard_metrics(&test, 2).await;
    check_additional_certificate_names(&test).await;
    check_drill_reports_impact_and_cleans_up(&test).await;
}
