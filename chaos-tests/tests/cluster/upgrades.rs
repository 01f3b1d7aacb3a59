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
    let is_done = Cell::new(false);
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
        is_done.set(true);
    };
    let write = async {
        let mut acknowledged = Vec::new();
        for (count, number) in (1..=3).cycle().enumerate().take_while(|_| !is_done.get()) {
            let name = format!("tenant-{count}");
            if tenant(&test, number, "POST", &name).await.is_ok() {
                acknowledged.push(name);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        acknowledged
    };
    let ((), acknowledged) = tokio::join!(upgrade, write);
    assert!(acknowledged.len() > 30, "{acknowledged:?}");
    for name in acknowledged {
        tenant(&test, 1, "GET", &name).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer PostgreSQL: deploy/test --extended"]
async fn the_database_is_brought_to_a_newer_postgresql() {
    let newer = std::env::var("CONCLAVE_NEWER_POSTGRES").expect("CONCLAVE_NEWER_POSTGRES names its programs");
    let test = TestCluster::three().await;
    let conclave = |number, words: &[&str]| test.conclave(number, words).unwrap_or_else(|error| test.fail(&error));
    let upgrade = ["database", "upgrade", "--to", &newer];
    tenant(&test, 1, "POST", "before").await.unwrap();
    // A timeline after the first.
    conclave(1, &["cluster", "set-active", "node2"]);
    test.stop(1).await;
    assert!(test.conclave(1, &upgrade).unwrap_err().contains("remove the others"));
    start(&test, 1).await;
    healthy(&test).await;

    conclave(1, &["cluster", "set-active", "node1"]);
    // At once, while the database still counts on two of the three.
    for name in ["node3", "node2"] {
        conclave(1, &["cluster", "remove", name]);
    }
    let is_alone = || async {
        let status = test.client(1).get_status("/v1/cluster/status").await.ok()?;
        (status["database"]["cohort"].as_array()?.len() == 1 && status["status"] == "healthy").then_some(())
    };
    wait_for("a cohort of one", LONG, is_alone).await;
    tenant(&test, 1, "POST", "alone").await.unwrap();
    test.stop(1).await;
    let version = conclave(1, &upgrade)["version"].to_string();
    (1..=3).for_each(|number| test.configure(number, &format!("postgres_bin_dir: {newer}\n")));
    assert!(test.conclave(1, &upgrade).unwrap_err().contains("is not newer"));
    start(&test, 1).await;
    for number in [2, 3] {
        std::fs::remove_dir_all(test.cluster.node(number).data_dir).unwrap();
        let token = conclave(1, &["cluster", "join-token", "create"]);
        conclave(
            number,
            &[
                "cluster",
                "join",
                "--token",
                token["token"].as_str().unwrap(),
                "--peer",
                &test.cluster.node(1).address,
            ],
        );
        start(&test, number).await;
    }
    healthy(&test).await;
    conclave(1, &["cluster", "set-active", "node3"]);
    assert!(test.database(2).run("SHOW server_version").await.unwrap()[0].starts_with(&version));
    for name in ["before", "alone"] {
        tenant(&test, 2, "GET", name).await.unwrap();
    }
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
