//! Operations that are interrupted while they run on a host.

use serde_json::json;

use super::Testbed;

async fn wait_for_attempt(testbed: &Testbed, execution: &str, number: u8) {
    let marker_file = testbed.pool.join(format!("waits-{execution}-{number}"));
    testbed
        .wait_for("the operation to start waiting", async || {
            marker_file.exists().then_some(())
        })
        .await;
}

async fn start_waiting_operation(testbed: &Testbed) -> String {
    let execution = testbed
        .start(
            "shop",
            "execute_operation",
            json!({"operation": "chores.wait", "node_ids": ["database"]}),
        )
        .await;
    wait_for_attempt(testbed, &execution, 0).await;
    execution
}

async fn release_and_finish(testbed: &Testbed, execution: &str, runs: usize) {
    std::fs::write(testbed.pool.join(format!("go-{execution}")), "").unwrap();
    testbed.assert_ends_with(execution, "terminated").await;
    assert_eq!(testbed.steps(execution).len(), runs);
    assert_eq!(
        testbed.instance("shop", "database").await["runtime_properties"]["waited"],
        execution
    );
}

/// Kills the execution's owner together with its database and broker, and also the broker that the agent is connected
/// to.
pub(super) async fn check_owner_failure(testbed: &Testbed) {
    let execution = start_waiting_operation(testbed).await;
    let owner = testbed.owner(&execution).await;
    let machine = &testbed.machines[&testbed.address("database_host").await];
    let connection = || machine.run("ss -Htn state established dport = 5671");
    let before = connection();
    let used = (1..=3)
        .find(|number| before.contains(&format!("{}:5671", testbed.test.cluster.node(*number).address)))
        .unwrap();
    testbed
        .test
        .cluster
        .broker(used)
        .unwrap()
        .signal(conclave_localcluster::Signal::SIGKILL);
    testbed.test.cluster.kill(owner);
    testbed
        .wait_for("another owner", async || {
            testbed.has_logged(&execution, "Resuming").await.then_some(())
        })
        .await;
    testbed
        .wait_for("another broker", async || {
            Some(connection()).filter(|current| !current.is_empty() && *current != before)
        })
        .await;
    release_and_finish(testbed, &execution, 1).await;
    testbed.test.assert_status_matches_loss_of(owner).await;
    testbed.restart_manager(owner).await;
}

pub(super) async fn check_cancel_and_resume(testbed: &Testbed) {
    for action in ["cancel", "kill"] {
        let execution = start_waiting_operation(testbed).await;
        testbed
            .request("POST", &format!("executions/{execution}"), json!({"action": action}))
            .await;
        testbed.assert_ends_with(&execution, "cancelled").await;
        let has_cleaned_up = async || {
            (testbed.instance("shop", "database").await["runtime_properties"]["last_words"] == execution).then_some(())
        };
        testbed
            .wait_for("the cancelled script to store its last property", has_cleaned_up)
            .await;
        testbed
            .request(
                "POST",
                &format!("executions/{execution}"),
                json!({"action": "force-resume"}),
            )
            .await;
        release_and_finish(testbed, &execution, 2).await;
    }
}

pub(super) async fn check_agent_crash_and_host_reboot(testbed: &mut Testbed) {
    let execution = start_waiting_operation(testbed).await;
    let address = testbed.address("database_host").await;
    testbed.machines[&address].run("kill -9 $(/etc/init.d/cloudify-worker-* status | sed 's/.* //')");
    wait_for_attempt(testbed, &execution, 1).await;
    let machine = testbed.machines.get_mut(&address).unwrap();
    machine.kill();
    machine.boot().await;
    wait_for_attempt(testbed, &execution, 2).await;
    assert!(
        testbed
            .has_logged(&execution, "or its host restarted while the operation ran")
            .await
    );
    release_and_finish(testbed, &execution, 3).await;
}
