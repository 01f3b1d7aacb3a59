//! Upgrades the real previous release, rolls it back and upgrades it again. Each release must be able to use all data
//! that the other one has written.

mod workload;

use std::path::Path;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Scripted, TestCluster, cached, program};
use conclave_types::CLUSTER_VERSION;
use serde_json::{Map, Value, json};

use self::workload::Workload;
use super::rollback::{assert_start_is_refused, wait_for_upgrade};
use super::upgrades::{assert_no_writes_lost_during, install_script, start, wait_healthy};

const PREVIOUS_VERSION: u32 = CLUSTER_VERSION - 1;

#[derive(Clone, Copy)]
enum Release {
    Previous,
    Current,
}

impl Release {
    /// Makes this the release that commands and restarted nodes run.
    fn install(self, dir: &Path) {
        let program = match self {
            Self::Previous => cached(&format!("release-{PREVIOUS_VERSION}/conclave")),
            Self::Current => program(),
        };
        install_script(dir, &format!("#!/bin/sh\nexec '{}' \"$@\"\n", program.display()));
    }
}

async fn start_previous_release(dir: &Path) -> TestCluster {
    Release::Previous.install(dir);
    let passphrase = dir.join("passphrase");
    std::fs::write(&passphrase, "the passphrase of the rollback test").unwrap();
    let backup = json!({"target": dir.join("backups"), "passphrase_file": passphrase});
    let uploads = json!({"allowed_addresses": ["127.0.0.1"]});
    let config = Map::from_iter([("backup".to_owned(), backup), ("uploads".to_owned(), uploads)]);
    TestCluster::three_with_program(&dir.join("conclave"), config).await
}

fn run(test: &TestCluster, arguments: &[&str]) -> Value {
    test.conclave(1, arguments).unwrap_or_else(|error| test.fail(&error))
}

/// Moves the leadership to node 2 and back, while only that node runs the other release.
async fn hand_over_between_releases(test: &TestCluster) {
    for node in [1, 2, 1] {
        run(test, &["cluster", "set-active", &format!("node{node}")]);
        wait_healthy(test).await;
        assert_eq!(test.leader(3).await, Some(node));
    }
}

/// Restarts the nodes one by one, while a client writes and an operation runs. That operation must start only once.
async fn restart_under_work(test: &TestCluster, name: &str) {
    println!("restarting the nodes: {name}");
    let client = test.client(1);
    let signal = test.dir().join(name);
    let long = Scripted::create(&client, name).await;
    let script = format!(
        "echo >> starts; until [ -e {} ]; do sleep 1; done; echo kept > state",
        signal.display()
    );
    let running = long.start(&client, &script).await;
    test.wait_for_stored_file(1, name, "starts").await;
    let short = Scripted::create(&client, &format!("{name}-mixed")).await;

    assert_no_writes_lost_during(test, async {
        let mut runs = 0;
        for node in [2, 1, 3] {
            test.stop(node).await;
            start(test, node).await;
            wait_healthy(test).await;
            if node == 2 {
                hand_over_between_releases(test).await;
            }
            for via_node in 1..=3 {
                runs += 1;
                let count = format!("echo >> runs; [ $(wc -l < runs) = {runs} ]");
                short.run(&test.client(via_node), &count).await;
            }
        }
    })
    .await;

    std::fs::write(signal, "").unwrap();
    let client = test.client(1);
    let finished = Scripted::finish(&client, &running).await;
    assert!(finished.succeeded, "{}", finished.log);
    long.run(&client, "grep kept state; [ $(wc -l < starts) = 1 ]").await;
}

/// Makes the upgraded nodes write the cluster's own state: keys, certificates, the primary, a snapshot and a backup.
async fn administer(test: &TestCluster) {
    run(test, &["secrets", "rotate-key"]);
    run(test, &["cluster", "certificates", "rotate"]);
    run(test, &["cluster", "join-token", "create"]);
    for node in ["node2", "node3"] {
        wait_healthy(test).await;
        run(test, &["cluster", "set-active", node]);
    }
    wait_healthy(test).await;
    let api = test.api(1);
    let snapshot = api.send("PUT /snapshots/held", json!({})).await;
    api.succeed(&snapshot["id"]).await;
    run(test, &["backup", "create"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of the previous release: deploy/test --extended rollback"]
async fn a_held_upgrade_is_rolled_back_and_repeated_under_running_work() {
    let installation = tempfile::tempdir().unwrap();
    let dir = installation.path();
    let test = start_previous_release(dir).await;
    let receiver = Receiver::start();
    let all_nodes = json!(["node1", "node2", "node3"]);
    let before = Workload::create(&test, "before", &receiver).await;
    run(&test, &["backup", "create"]);
    run(&test, &["cluster", "upgrade", "hold"]);

    Release::Current.install(dir);
    // The manual has this step before the restart, so the previous release must accept the unknown key.
    run(&test, &["cluster", "settings", "set", "insecure_hosts=192.0.2.40"]);
    restart_under_work(&test, "upgrade").await;
    let upgrade = wait_for_upgrade(&test, "upgraded_nodes", all_nodes.clone()).await;
    assert_eq!(upgrade["cluster_version"], PREVIOUS_VERSION);
    assert_eq!(upgrade["rollback_possible"], true);
    before.assert_unchanged(&test, Release::Current).await;
    before.continue_work(&test, &receiver).await;
    let held = Workload::create(&test, "held", &receiver).await;
    administer(&test).await;
    let limited_token = json!({"tenant_name": "default_tenant", "role": "viewer"});
    test.api(1)
        .assert_rejected("POST /tokens", limited_token.clone(), &["finalized"])
        .await;
    let approvals = json!({"labels": [{"csys-requires-approval": "true"}]});
    test.api(1)
        .assert_rejected("PUT /deployment-groups/approved", approvals.clone(), &["finalized"])
        .await;

    Release::Previous.install(dir);
    restart_under_work(&test, "rollback").await;
    wait_for_upgrade(&test, "upgraded_nodes", json!([])).await;
    held.assert_unchanged(&test, Release::Previous).await;
    held.continue_work(&test, &receiver).await;
    before.delete_deployments(&test).await;
    assert_eq!(run(&test, &["backup", "verify"])["keys_verified"], true);
    let api = test.api(1);
    api.assert_rejected("POST /tokens", limited_token.clone(), &["400"])
        .await;
    let restore = api.send("POST /snapshots/held/restore", json!({"force": true})).await;
    api.succeed(&restore["id"]).await;
    held.assert_unchanged(&test, Release::Previous).await;
    let after = Workload::create(&test, "after", &receiver).await;

    Release::Current.install(dir);
    restart_under_work(&test, "second-upgrade").await;
    wait_for_upgrade(&test, "upgraded_nodes", all_nodes).await;
    let finalized = run(&test, &["cluster", "upgrade", "finalize"]);
    assert_eq!(finalized["cluster_version"], CLUSTER_VERSION);
    api.send("POST /tokens", limited_token).await;
    api.send("PUT /deployment-groups/approved", approvals).await;
    after.assert_unchanged(&test, Release::Current).await;
    after.continue_work(&test, &receiver).await;
    after.delete_deployments(&test).await;

    test.stop(3).await;
    Release::Previous.install(dir);
    assert_start_is_refused(&test, 3).await;
}
