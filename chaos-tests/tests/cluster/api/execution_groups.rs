//! Execution groups run one workflow on many deployments with limited concurrency.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);
const DEPLOYMENTS: usize = 8;

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {fails: {default: ''}}
node_templates:
  bed:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: dig.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs: {fails: {get_input: fails}}
";

async fn get_group(client: &RestClient, id: &str) -> Value {
    let path = format!("/api/v3.1/execution-groups/{id}");
    call(client, "GET", &path, Value::Null).await.unwrap()
}

/// Counts the executions of a group by status.
async fn statuses(client: &RestClient, id: &str) -> BTreeMap<String, usize> {
    let path = format!("/api/v3.1/executions?execution_group_id={id}");
    let response = call(client, "GET", &path, Value::Null).await.unwrap();
    let mut statuses = BTreeMap::new();
    for execution in response["items"].as_array().unwrap() {
        *statuses
            .entry(execution["status"].as_str().unwrap().to_owned())
            .or_default() += 1;
    }
    statuses
}

/// Waits for a group to end and returns its status. Asserts that at most `concurrency` executions run at any time.
async fn wait_for_group(client: &RestClient, id: &str, concurrency: usize) -> String {
    wait_for("the group to end", TIMEOUT, || async {
        let statuses = statuses(client, id).await;
        let running = |status: &&String| !["queued", "terminated", "failed", "cancelled"].contains(&status.as_str());
        let running: usize = statuses.keys().filter(running).map(|status| statuses[status]).sum();
        assert!(running <= concurrency, "{statuses:?}");
        let current = get_group(client, id).await;
        let has_ended = ["terminated", "failed"].contains(&current["status"].as_str().unwrap());
        has_ended.then(|| current["status"].as_str().unwrap().to_owned())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn execution_group_limits_concurrency() {
    check_execution_groups(TestCluster::shared().await).await;
}

/// If the cluster has several nodes, one of them is killed along the way.
pub(crate) async fn check_execution_groups(test: TestCluster) {
    let client = test.client(1);
    let hold = test.dir().join("hold");
    let dig = format!(
        "#!/bin/bash\nsleep 1\nwhile [ -e {} ]; do sleep 0.1; done\n[ -z \"$fails\" ]\n",
        hold.display()
    );
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", dig)]);
    upload(&client, "bed", &files).await.unwrap();
    let ids: Vec<String> = (0..DEPLOYMENTS).map(|number| format!("bed{number}")).collect();
    for id in &ids {
        let fails = if id == "bed3" { "yes" } else { "" };
        let body = json!({"blueprint_id": "bed", "inputs": {"fails": fails}});
        call(&client, "PUT", &format!("/api/v3.1/deployments/{id}"), body)
            .await
            .unwrap();
    }
    for (name, members) in [("beds", ids.as_slice()), ("good", &[]), ("bad", &[])] {
        let path = format!("/api/v3.1/deployment-groups/{name}");
        call(&client, "PUT", &path, json!({"deployment_ids": members}))
            .await
            .unwrap();
    }

    let request = json!({"deployment_group_id": "beds", "workflow_id": "install", "concurrency": 3});
    let started = call(&client, "POST", "/api/v3.1/execution-groups", request)
        .await
        .unwrap();
    let id = started["id"].as_str().unwrap();
    assert_eq!(started["execution_ids"].as_array().unwrap().len(), DEPLOYMENTS);
    let cfy = Cfy::admin(&test, "user1", 1);
    let groups = |arguments: &[&str]| [&["executions", "groups"], arguments].concat().join(" ");
    let run = |arguments: &[&str], expected_output: &[&str]| {
        let line = groups(arguments);
        cfy.assert_output(&line.split(' ').collect::<Vec<_>>(), expected_output);
    };
    run(
        &["set-success-group", id, "good"],
        &["success target group set to good"],
    );
    run(&["set-failure-group", id, "bad"], &["failure target group set to bad"]);
    if test.cluster.size() > 1 {
        test.cluster.kill(2);
    }
    assert_eq!(wait_for_group(&client, id, 3).await, "failed");
    if test.cluster.size() > 1 {
        test.assert_status_matches_loss_of(2).await;
    }
    assert_eq!(
        statuses(&client, id).await,
        BTreeMap::from([("failed".into(), 1), ("terminated".into(), DEPLOYMENTS - 1)])
    );
    let members = async |name: &str| {
        let path = format!("/api/v3.1/deployment-groups/{name}");
        call(&client, "GET", &path, Value::Null).await.unwrap()["deployment_ids"]
            .as_array()
            .unwrap()
            .clone()
    };
    assert_eq!(
        (members("good").await.len(), members("bad").await),
        (DEPLOYMENTS - 1, vec![json!("bed3")])
    );
    if test.cluster.size() > 1 {
        test.cluster.start(2).await.unwrap();
    }
    run(&["list"], &["install", "beds", id]);
    run(&["get", id], &["install", "beds"]);

    let (success, text) = cfy.run(&[
        "executions",
        "groups",
        "start",
        "-g",
        "good",
        "uninstall",
        "--concurrency",
        "2",
    ]);
    assert!(
        success && text.contains("Finished executing workflow uninstall"),
        "{text}"
    );
    assert!(
        text.contains("Deleted node instance"),
        "the events of all executions must be shown: {text}"
    );

    // Cancelling a group cancels both queued and running executions. Resuming it resumes all of them, but none starts
    // while the concurrency is 0.
    std::fs::write(&hold, "").unwrap();
    let request = json!({"deployment_ids": ids[4..], "workflow_id": "install", "concurrency": 1});
    let started = call(&client, "POST", "/api/v3.1/execution-groups", request)
        .await
        .unwrap();
    let id = started["id"].as_str().unwrap();
    run(&["cancel", id], &["cancel request"]);
    assert_eq!(wait_for_group(&client, id, 1).await, "terminated");
    assert_eq!(statuses(&client, id).await, BTreeMap::from([("cancelled".into(), 4)]));
    run(&["set-concurrency", id, "0"], &["concurrency set to 0"]);
    run(&["resume", id], &["resume request"]);
    std::fs::remove_file(&hold).unwrap();
    let other = json!({"deployment_ids": ["bed0"], "workflow_id": "install"});
    let other = call(&client, "POST", "/api/v3.1/execution-groups", other)
        .await
        .unwrap();
    assert_eq!(
        wait_for_group(&client, other["id"].as_str().unwrap(), 1).await,
        "terminated"
    );
    assert_eq!(
        statuses(&client, id).await,
        BTreeMap::from([("queued".into(), 4)]),
        "a paused group must stay queued while other groups run"
    );
    run(&["set-concurrency", id, "4"], &["concurrency set to 4"]);
    assert_eq!(wait_for_group(&client, id, 4).await, "terminated");
    assert_eq!(statuses(&client, id).await, BTreeMap::from([("terminated".into(), 4)]));

    cfy.assert_fails(
        &["executions", "groups", "start", "-g", "bad", "dance"],
        "Workflow dance does not exist",
    );
    cfy.assert_fails(
        &["executions", "groups", "start", "-g", "none", "install"],
        "was not found",
    );
}
