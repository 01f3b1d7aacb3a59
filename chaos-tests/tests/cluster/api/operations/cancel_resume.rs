//! Cancelling and resuming operations.

use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, wait_for};
use conclave_localcluster::RestClient;
use futures::future::join_all;
use serde_json::{Value, json};

use super::{deploy, instances, items};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of executions that are cancelled concurrently.
const EXECUTIONS: usize = 6;

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_and_failed_executions_resume() {
    let test = &TestCluster::shared().await;
    let cfy = &super::cfy_with_plugin(test);
    let client = &test.client(1);
    let journal = test.dir().join("steered");
    let input = format!("journal={}", journal.display());
    deploy(cfy, "steered", &["-i", &input]);
    let first = start(client, "steered").await;
    wait_for_lines(&journal, "begun", 1).await;
    wait_for_operation_failure(client, &first, "fails").await;
    check_rejected_resume_changes_nothing(cfy, client, &first).await;

    let mut executions = vec![first];
    for number in 1..EXECUTIONS {
        let deployment = format!("steered{number}");
        let body = json!({"blueprint_id": "steered", "inputs": {"journal": journal}});
        call(client, "PUT", &format!("/api/v3.1/deployments/{deployment}"), body)
            .await
            .unwrap();
        executions.push(start(client, &deployment).await);
    }
    wait_for_lines(&journal, "begun", EXECUTIONS).await;
    // No cancellation is missed, even while other executions are announced concurrently.
    let noise = json!({
        "deployment_id": "steered",
        "workflow_id": "execute_operation",
        "parameters": {"operation": "none"},
        "force": true,
    });
    let steps = executions.iter().map(async |id| {
        let path = format!("/api/v3.1/executions/{id}");
        let cancel = call(client, "POST", &path, json!({"action": "cancel"}));
        let (cancelled, other) = futures::join!(cancel, call(client, "POST", "/api/v3.1/executions", noise.clone()));
        (cancelled.unwrap(), other.unwrap())
    });
    join_all(steps).await;
    for id in &executions {
        let execution = wait_for_end(client, id).await;
        assert_eq!(execution["status"], "cancelled", "{execution:#}");
    }
    wait_for_lines(&journal, "cleaned up", EXECUTIONS).await;
    let all_instances = instances(client, "steered").await;
    let waits = all_instances
        .iter()
        .find(|instance| instance["node_id"] == "waits")
        .unwrap();
    assert_eq!(
        waits["runtime_properties"]["begun"], "yes",
        "properties that a cancelled operation has set must be kept: {waits:#}"
    );

    cfy.assert_output(&["executions", "resume", &executions[0]], &["Resuming execution"]);
    let execution = wait_for_end(client, &executions[0]).await;
    assert_eq!(
        execution["status"], "failed",
        "one of its operations always fails: {execution:#}"
    );
    let all_instances = instances(client, "steered").await;
    let waits = all_instances
        .iter()
        .find(|instance| instance["node_id"] == "waits")
        .unwrap();
    assert_eq!(waits["state"], "started");
}

async fn start(client: &RestClient, deployment: &str) -> String {
    let install = json!({"deployment_id": deployment, "workflow_id": "install"});
    let execution = call(client, "POST", "/api/v3.1/executions", install).await.unwrap();
    execution["id"].as_str().unwrap().to_owned()
}

async fn wait_for_end(client: &RestClient, id: &str) -> Value {
    wait_for("the execution to end", TIMEOUT, || async {
        let path = format!("/api/v3.1/executions/{id}");
        let execution = call(client, "GET", &path, Value::Null).await.unwrap();
        (!execution["ended_at"].is_null()).then_some(execution)
    })
    .await
}

/// Waits until operations have written `line` exactly `times` times.
async fn wait_for_lines(journal: &Path, line: &str, times: usize) {
    wait_for(line, TIMEOUT, || async {
        let text = std::fs::read_to_string(journal).unwrap_or_default();
        (text.lines().filter(|candidate| *candidate == line).count() == times).then_some(())
    })
    .await;
}

/// Returns the node and the state of each of an execution's operations.
async fn operations(client: &RestClient, execution: &str) -> Vec<(String, String)> {
    let graphs = items(client, &format!("tasks_graphs?execution_id={execution}")).await;
    let graph = graphs[0]["id"].as_str().unwrap();
    let operations = items(client, &format!("operations?graph_id={graph}&_size=1000")).await;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    operations
        .iter()
        .map(|operation| (text(&operation["parameters"]["node"]), text(&operation["state"])))
        .collect()
}

async fn wait_for_operation_failure(client: &RestClient, execution: &str, node: &str) {
    wait_for("the failure of an operation", TIMEOUT, || async {
        let states = operations(client, execution).await;
        states.contains(&(node.to_owned(), "failed".to_owned())).then_some(())
    })
    .await;
}

async fn check_rejected_resume_changes_nothing(cfy: &Cfy, client: &RestClient, execution: &str) {
    let before = operations(client, execution).await;
    cfy.assert_fails(
        &["executions", "resume", execution, "--reset-operations"],
        "Cannot force-resume execution",
    );
    assert_eq!(operations(client, execution).await, before);
}
