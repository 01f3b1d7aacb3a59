//! What operators do to a cluster, by a slip or on purpose, and what they are shown.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, program, wait_for};
use serde_json::Value;

const LONG: Duration = Duration::from_secs(90);

async fn start(test: &TestCluster, number: u8) {
    test.cluster
        .start(number)
        .await
        .unwrap_or_else(|error| test.fail(&error));
    let healthy = test.cluster.wait_healthy(number, LONG).await;
    healthy.unwrap_or_else(|error| test.fail(&error));
}

/// A change of each kind: of the replicated state, of the files, of the record.
async fn change(test: &TestCluster, name: &str) {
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

/// With this node as the active one, what is read is what it holds.
async fn holds(test: &TestCluster, number: u8, name: &str) {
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
    wait_for("the file", LONG, || async { file.exists().then_some(()) }).await;
}

async fn a_node_that_is_started_from_an_older_image_catches_up(test: &TestCluster) {
    let (data, image) = (test.cluster.node(3).data_dir, test.dir().join("image"));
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
    change(test, "after-the-image").await;
    test.stop(3).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&image, &data).unwrap();
    start(test, 3).await;
    holds(test, 3, "after-the-image").await;
}

fn damage(log: &Path) {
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

async fn a_damaged_log_is_healed_and_a_newer_one_left_alone(test: &TestCluster) {
    let node = test.cluster.layout().node(2);
    change(test, "before-the-damage").await;
    test.stop(2).await;
    damage(&node.data_dir().join("raft/log"));
    let (format, aside) = (node.data_dir().join("format"), node.data_dir().join("raft.damaged"));
    std::fs::write(&format, "99\n").unwrap();
    let refused = test
        .cluster
        .command(2)
        .args(["manager", "--config"])
        .arg(node.config_file())
        .output();
    let said = String::from_utf8(refused.unwrap().stderr).unwrap();
    assert!(said.contains("newer conclave") && !aside.exists(), "{said}");
    std::fs::remove_file(format).unwrap();
    start(test, 2).await;
    assert!(aside.exists());
    holds(test, 2, "before-the-damage").await;
}

async fn certificates_carry_further_names(test: &TestCluster) {
    let set = |names: &[&str]| test.conclave(1, &[&["cluster", "certificates", "set-names"], names].concat());
    assert!(set(&["no name"]).unwrap_err().contains("\"no name\""));
    let is_believed = |node| {
        let way = format!("::{}:{}", test.cluster.node(node).address, test.cluster.rest_port());
        let mut curl = Command::new("curl");
        curl.args([
            "--noproxy",
            "*",
            "--connect-to",
            &way,
            "https://manager.test/api/version",
            "--cacert",
        ]);
        curl.arg(test.cluster.ca_file()).output().unwrap().status.success()
    };
    for names in [&["manager.test", "127.0.0.99"][..], &[]] {
        set(names).unwrap();
        let is_done = || (1..=3).all(|node| is_believed(node) != names.is_empty());
        wait_for("other certificates", LONG, || async { is_done().then_some(()) }).await;
    }
}

async fn metrics_have_what_dashboards_draw(test: &TestCluster, primary: u8) {
    for detail in [
        "free_bytes",
        "expires_in_seconds",
        "lag.node1.bytes",
        "lag.node1.seconds",
        "connections",
        "served.seconds",
    ] {
        wait_for(detail, LONG, || async {
            let (_, page) = test.consul(primary).get("/metrics").await?;
            page.contains(&format!("detail=\"{detail}\"")).then_some(())
        })
        .await;
    }
}

async fn a_drill_reports_what_users_saw_and_leaves_nothing(test: &TestCluster) {
    let drill = |plan: &[&str]| {
        let mut command = Command::new(program());
        command
            .args(["drill", "--json", "--dir"])
            .arg(test.cluster.layout().dir());
        command.args(plan).output().unwrap()
    };
    let manager = test.cluster.manager(1);
    for (step, why) in [("burn:primary", "is not a valid step"), ("kill:node7", "no such node")] {
        let said = String::from_utf8(drill(&["kill:node1", step]).stderr).unwrap();
        assert!(said.contains(why) && test.cluster.manager(1) == manager, "{said}");
    }
    let is_root = nix::unistd::Uid::effective().is_root();
    let done = drill(&["kill:primary", if is_root { "cut:primary" } else { "freeze:primary" }]);
    let report: Value = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| test.fail(&format!("{done:?}")));
    for step in [&report["steps"][0], &report["steps"][1]] {
        let is_some = |figure: &str| step[figure].as_f64().unwrap() > 0.0;
        assert!(
            ["acknowledged", "failed", "pause_seconds"].into_iter().all(is_some) && step["lost"] == 0,
            "{step}"
        );
    }
    let sites = call(&test.client(1), "GET", "/api/v3.1/sites", Value::Null)
        .await
        .unwrap();
    assert_eq!(sites["metadata"]["pagination"]["total"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_bears_its_operators() {
    let test = TestCluster::minimal(3).await;
    a_node_that_is_started_from_an_older_image_catches_up(&test).await;
    a_damaged_log_is_healed_and_a_newer_one_left_alone(&test).await;
    metrics_have_what_dashboards_draw(&test, 2).await;
    certificates_carry_further_names(&test).await;
    a_drill_reports_what_users_saw_and_leaves_nothing(&test).await;
}
