//! Upgrades of the program, of PostgreSQL and of RabbitMQ. `deploy/test --extended` gets the other versions.

use std::cell::Cell;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use conclave_chaos_tests::{Quiet, TestCluster, cached, call, package_dir, program, wait_for};
use conclave_localcluster::run_demo;
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(120);

async fn tenant(test: &TestCluster, number: u8, method: &str, name: &str) -> Result<Value, String> {
    call(
        &test.client(number),
        method,
        &format!("/api/v3.1/tenants/{name}"),
        Value::Null,
    )
    .await
}

async fn start(test: &TestCluster, number: u8) {
    test.cluster
        .start(number)
        .await
        .unwrap_or_else(|error| test.fail(&error));
    test.cluster
        .wait_serving(number, LONG)
        .await
        .unwrap_or_else(|error| test.fail(&error));
}

async fn healthy(test: &TestCluster) {
    test.cluster
        .wait_healthy(1, LONG)
        .await
        .unwrap_or_else(|error| test.fail(&error));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of release 1: deploy/test --extended"]
async fn release_1_is_upgraded_node_by_node_while_clients_write() {
    let folder = tempfile::tempdir().unwrap();
    let installed = folder.path().join("conclave");
    // Release 1 knows neither the key `operations` of local clusters, nor a token in the environment.
    let starter = format!(
        r#"#!/bin/sh
for word; do case $word in *.yaml) sed -i '/^operations:/,+1d' "$word";; esac; done
exec '{}' "$@" ${{CONCLAVE_JOIN_TOKEN:+--token "$CONCLAVE_JOIN_TOKEN"}}
"#,
        cached("release-1/conclave").display()
    );
    std::fs::write(&installed, starter).unwrap();
    std::fs::set_permissions(&installed, Permissions::from_mode(0o755)).unwrap();
    let test = TestCluster::three_of(&installed).await;
    std::fs::remove_file(&installed).unwrap();
    std::fs::copy(program(), &installed).unwrap();
    let upgrade = async {
        for number in [2, 1, 3] {
            test.stop(number).await;
            start(&test, number).await;
            healthy(&test).await;
            // Old and new nodes serve side by side.
            for asked in 1..=3 {
                let made = tenant(&test, asked, "POST", &format!("mixed-{number}-{asked}")).await;
                made.unwrap_or_else(|error| test.fail(&error));
                for list in [
                    "blueprints",
                    "deployments",
                    "nodes",
                    "node-instances",
                    "executions",
                    "events",
                ] {
                    let listed = call(&test.client(asked), "GET", &format!("/api/v3.1/{list}"), Value::Null).await;
                    listed.unwrap_or_else(|error| test.fail(&error));
                }
            }
        }
    };
    nothing_is_lost_during(&test, upgrade).await;
}

/// Clients write through all nodes in turn meanwhile.
async fn nothing_is_lost_during(test: &TestCluster, work: impl Future<Output = ()>) {
    let is_done = Cell::new(false);
    let work = async {
        work.await;
        is_done.set(true);
    };
    let write = async {
        let mut acknowledged = Vec::new();
        for (count, number) in (1..=3).cycle().enumerate().take_while(|_| !is_done.get()) {
            let name = format!("tenant-{count}");
            if tenant(test, number, "POST", &name).await.is_ok() {
                acknowledged.push(name);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        acknowledged
    };
    let ((), acknowledged) = tokio::join!(work, write);
    assert!(acknowledged.len() > 30, "{acknowledged:?}");
    for name in acknowledged {
        tenant(test, 1, "GET", &name).await.unwrap();
    }
}

/// Restarts a node that then knows of the newer PostgreSQL; its major version.
async fn install_newer_postgres(test: &TestCluster, number: u8) -> String {
    let newer = std::env::var("CONCLAVE_NEWER_POSTGRES").expect("CONCLAVE_NEWER_POSTGRES names its programs");
    test.stop(number).await;
    test.configure(number, &format!("postgres_bin_dir: {newer}\n"));
    start(test, number).await;
    healthy(test).await;
    wait_for("the newer version in the status", LONG, || async {
        let status = test.client(1).get_status("/v1/cluster/status").await.ok()?;
        let details = &status["nodes"][usize::from(number) - 1]["report"]["parts"]["postgres"]["details"];
        Some(details["newer_version"].as_u64()?.to_string())
    })
    .await
}

async fn serves_with(test: &TestCluster, version: &str) -> bool {
    healthy(test).await;
    test.database(1).run("SHOW server_version").await.unwrap()[0].starts_with(version)
}

/// What the command says, while the test goes on.
async fn upgrade_database(test: &TestCluster) -> Result<Value, String> {
    let mut command = test.cluster.command(1);
    command.args(["database", "upgrade", "--json", "--config"]);
    command.arg(test.cluster.layout().node(1).config_file());
    let said = tokio::process::Command::from(command).output().await.unwrap();
    serde_json::from_slice(&said.stdout).map_err(|_| String::from_utf8_lossy(&said.stderr).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer PostgreSQL: deploy/test --extended"]
async fn the_database_is_upgraded_through_a_standby_or_stays_as_it_was() {
    let test = TestCluster::three().await;
    let set_active = |number| {
        let moved = test.conclave(1, &["cluster", "set-active", &format!("node{number}")]);
        moved.unwrap_or_else(|error| test.fail(&error));
    };
    nothing_is_lost_during(&test, async {
        let version = install_newer_postgres(&test, 1).await;
        assert!(
            upgrade_database(&test)
                .await
                .unwrap_err()
                .contains("node2 has no newer")
        );
        install_newer_postgres(&test, 2).await;
        install_newer_postgres(&test, 3).await;

        set_active(1);
        healthy(&test).await;
        test.database(1).run("CREATE TABLE odd (name regproc)").await.unwrap();
        let refused = upgrade_database(&test).await.unwrap_err();
        assert!(
            refused.contains("keeps running unchanged") && refused.contains("reg*"),
            "{refused}"
        );
        assert!(!serves_with(&test, &version).await);
        test.database(1).run("DROP TABLE odd").await.unwrap();

        // Node 2 is killed while it fills its copy, and once that has taken the place of its data.
        let postgres = test.cluster.node(2).data_dir.join("postgres");
        let is_filling = || postgres.join("upgrade/data/postmaster.pid").exists();
        let is_replaced =
            || std::fs::read_to_string(postgres.join("data/PG_VERSION")).is_ok_and(|text| text.trim() == version);
        for moment in [&is_filling as &dyn Fn() -> bool, &is_replaced] {
            set_active(1);
            healthy(&test).await;
            let kill = async {
                wait_for("the upgrade", LONG, || async { moment().then_some(()) }).await;
                test.cluster.manager(2).unwrap().kill().await.unwrap();
            };
            let (interrupted, ()) = tokio::join!(upgrade_database(&test), kill);
            assert!(interrupted.unwrap_err().contains("keeps running unchanged"));
            start(&test, 2).await;
            assert!(!serves_with(&test, &version).await && !postgres.join("upgrade").exists());
        }

        let upgraded = upgrade_database(&test).await.unwrap_or_else(|error| test.fail(&error));
        println!("upgraded in {} ms", upgraded["milliseconds"]);
        for number in [3, 1, 2] {
            assert!(serves_with(&test, &version).await);
            set_active(number);
        }
        test.cluster.kill(2);
        test.cluster.wait_serving(1, LONG).await.unwrap();
        start(&test, 2).await;
        assert!(serves_with(&test, &version).await);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer PostgreSQL: deploy/test --extended"]
async fn the_database_of_a_single_node_is_upgraded_while_that_is_stopped() {
    let test = TestCluster::one().await;
    let version = install_newer_postgres(&test, 1).await;
    tenant(&test, 1, "POST", "before").await.unwrap();
    assert!(
        upgrade_database(&test)
            .await
            .unwrap_err()
            .contains("in a single-node cluster")
    );
    test.stop(1).await;
    upgrade_database(&test).await.unwrap();
    assert!(
        upgrade_database(&test)
            .await
            .unwrap_err()
            .contains("no newer PostgreSQL")
    );
    start(&test, 1).await;
    assert!(serves_with(&test, &version).await);
    tenant(&test, 1, "GET", "before").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer RabbitMQ: deploy/test --extended"]
async fn the_brokers_are_brought_to_a_newer_rabbitmq() {
    let newer = std::env::var("CONCLAVE_NEWER_RABBITMQ").expect("CONCLAVE_NEWER_RABBITMQ names its folder");
    let test = TestCluster::three().await;
    for number in 1..=3 {
        test.stop(number).await;
        test.configure(number, &format!("rabbitmq_dir: {newer}\n"));
        start(&test, number).await;
        healthy(&test).await;
        let broker = test.cluster.broker(number).unwrap().pid;
        let environment = std::fs::read_to_string(format!("/proc/{broker}/environ")).unwrap();
        assert!(environment.contains(&format!("RABBITMQ_HOME={newer}")), "{environment}");
    }
    let example = package_dir().join("../docs/examples/hello-world");
    run_demo(
        &test.client(1),
        &example,
        json!({"work_dir": test.dir().join("page")}),
        &Quiet,
    )
    .await
    .unwrap();
}
