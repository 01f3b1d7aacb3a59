//! The lifecycle of a deployment of the blueprint `shop`.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_localcluster::Signal;
use serde_json::json;

use super::{Testbed, expect_string};

/// Waits for an execution to succeed. If the testbed kills owners, it kills this one after a random delay.
async fn finish(testbed: &Testbed, execution: &str) {
    if !testbed.kills_owners {
        testbed.assert_ends_with(execution, "terminated").await;
        return;
    }
    let owner = testbed.owner(execution).await;
    let delay = Duration::from_millis(rand::random_range(0..3000));
    eprintln!("node{owner} is killed after {delay:?}");
    tokio::time::sleep(delay).await;
    testbed.test.cluster.manager(owner).unwrap().signal(Signal::SIGKILL);
    testbed.assert_ends_with(execution, "terminated").await;
    testbed.restart_manager(owner).await;
}

/// Asserts that the load balancer reaches `count` application hosts, and that each returns the database's content.
async fn assert_serving(testbed: &Testbed, count: usize) {
    let hosts = testbed.items("node-instances?node_id=application_host").await;
    let expected: BTreeSet<_> = hosts
        .iter()
        .map(|host| format!("it's $plums from {}", expect_string(&host["runtime_properties"]["ip"])))
        .collect();
    let balancer = &testbed.machines[&testbed.address("balancer_host").await];
    let pages: BTreeSet<_> = (0..4).map(|_| balancer.run("curl -sSf 127.0.0.1:8080")).collect();
    assert_eq!((pages.len(), pages), (count, expected));
}

pub(super) async fn check_install(testbed: &Testbed) {
    testbed.cfy.upload_plugin(&testbed.test.dir().join("plugin"));
    testbed.upload("shop");
    let install = testbed.install("shop", "shop", json!({"pool": testbed.pool})).await;
    finish(testbed, &install).await;
    assert_serving(testbed, 1).await;
    let mut expected = Vec::new();
    for (step, host) in [
        ("establish", "balancer"),
        ("preconfigure", "application"),
        ("start", "application"),
        ("start", "database"),
    ] {
        expected.push(format!("{step} on {}", testbed.address(&format!("{host}_host")).await));
    }
    expected.sort();
    assert_eq!(testbed.steps(&install), expected);
    assert_eq!(
        testbed.instance("shop", "application").await["runtime_properties"]["account"],
        "deploy"
    );
    let database = testbed.instance("shop", "database").await;
    assert!(
        expect_string(&database["runtime_properties"]["plugin_prefix"]).starts_with("/home/root/"),
        "{database}"
    );
    let lines = testbed
        .items(&format!(
            "events?type=cloudify_log&agent_name={}",
            expect_string(&database["host_id"])
        ))
        .await;
    for expected_line in ["<out> serving", "hello from"] {
        assert!(
            lines
                .iter()
                .any(|line| expect_string(&line["message"]).contains(expected_line)),
            "{lines:?}"
        );
    }
    testbed.machines[&testbed.address("database_host").await].run("grep '<out> serving' /home/root/*/logs/shop.log");
    testbed.cfy.assert_output(
        &["agents", "list"],
        &["database_host_", "init_script", "debian", "started"],
    );
}

/// Waits for a policy to start `workflow`, and returns the execution.
async fn wait_for_triggered(testbed: &Testbed, workflow: &str) -> String {
    let path = format!("executions?workflow_id={workflow}");
    expect_string(
        &testbed
            .wait_for(workflow, async || testbed.items(&path).await.pop())
            .await["id"],
    )
}

pub(super) async fn check_scale_out(testbed: &Testbed) {
    testbed.machines[&testbed.address("application_host").await]
        .run("for _ in 1 2 3; do sleep 4242 >/dev/null 2>&1 & done");
    let scale = wait_for_triggered(testbed, "scale").await;
    finish(testbed, &scale).await;
    assert_eq!(testbed.steps(&scale).len(), 3);
    assert!(testbed.has_logged(&scale, "threshold-breached").await);
    assert_serving(testbed, 2).await;
}

/// Kills a host and checks that a policy heals it. Returns the address of the killed host.
pub(super) async fn check_heal(testbed: &mut Testbed) -> String {
    let watchers = async || {
        let status = testbed.test.client(1).get_status("/v1/cluster/status").await.ok()?;
        let watches = |number: &u8| {
            status["nodes"][usize::from(number - 1)]["report"]["parts"]["metrics"]["details"]["watched"] == 1
        };
        <[u8; 2]>::try_from((1..=3).filter(watches).collect::<Vec<_>>()).ok()
    };
    let watching = testbed
        .wait_for("two managers to watch the deployment's metrics", watchers)
        .await;
    let dead = testbed.address("application_host").await;
    testbed.machines.get_mut(&dead).unwrap().kill();
    testbed
        .wait_for("the agent to be reported as nonresponsive", async || {
            testbed.items("agents?state=nonresponsive").await.pop()
        })
        .await;
    let victim = watching[rand::random_range(0..2)];
    testbed.test.cluster.manager(victim).unwrap().signal(Signal::SIGKILL);
    let heal = wait_for_triggered(testbed, "heal").await;
    testbed.restart_manager(victim).await;
    testbed.assert_ends_with(&heal, "terminated").await;
    assert_ne!(testbed.address("application_host").await, dead);
    assert_serving(testbed, 2).await;
    dead
}

pub(super) async fn check_agent_reinstall(testbed: &Testbed) {
    let machine = &testbed.machines[&testbed.address("balancer_host").await];
    let program = "cd /home/deploy/*/; \
        stat -L -c %i /proc/$(./cfy-agent daemons status --user deploy --name ${PWD##*/} | sed 's/.* //')/exe";
    let before = machine.run(program);
    testbed
        .cfy
        .assert_output(&["agents", "validate"], &["Validation done", "succeeded"]);
    testbed.cfy.assert_output(
        &["agents", "install", "--install-method", "init_script"],
        &["New agent installed.", "succeeded"],
    );
    assert_ne!(machine.run(program), before);
    assert_serving(testbed, 2).await;
}

pub(super) async fn check_plugin_preinstall(testbed: &Testbed) {
    let plugin = expect_string(&testbed.items("plugins").await[0]["id"]);
    let host = expect_string(&testbed.instance("shop", "database_host").await["id"]);
    let machine = &testbed.machines[&testbed.address("database_host").await];
    let links = "find /home/*/*/environments -maxdepth 4 -type l -path '*default_tenant*'";
    machine.run(&format!("{links} -delete"));
    testbed.cfy.assert_output(
        &[
            "plugins",
            "install",
            &plugin,
            "--agent-name",
            &host,
            "--manager-hostname",
            "node2",
        ],
        &["installed"],
    );
    let states = &testbed.items("plugins").await[0]["installation_state"];
    assert!(
        states
            .as_array()
            .unwrap()
            .iter()
            .any(|entry| entry["manager"] == "node2" && entry["state"] == "installed"),
        "{states}"
    );
    assert_ne!(machine.run(links), "");
    testbed.cfy.assert_output(&["plugins", "delete", "-f", &plugin], &[]);
    testbed
        .wait_for("a host without the plugin", async || {
            machine.run(links).is_empty().then_some(())
        })
        .await;
}

pub(super) async fn check_uninstall(testbed: &Testbed, dead: &str) {
    testbed.run("shop", "uninstall").await;
    for address in testbed.machines.keys().filter(|address| *address != dead) {
        testbed.wait_until_clean(address).await;
    }
    assert!(
        testbed
            .items("agents")
            .await
            .iter()
            .all(|agent| agent["state"] == "deleted")
    );
    for workflow in ["heal", "scale"] {
        assert_eq!(
            testbed.items(&format!("executions?workflow_id={workflow}")).await.len(),
            1,
            "{workflow}"
        );
    }
}
