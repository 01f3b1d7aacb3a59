//! Custom workflows of the test plugin, whose Python code runs its own task graph.

use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
const INSTANCES: usize = 2;

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml, 'plugin:conclave-test-plugin?version=>=1.0']
workflows:
  scripted: workflow.py
node_templates:
  walker:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: 2}}}
    interfaces:
      conclave.tests: {step: {implementation: test.conclave_test_plugin.workflows.step}}
";

const SCRIPT: &str = "
from cloudify.workflows import ctx
ctx.logger.info('a script sees %d instances', len(list(ctx.node_instances)))
";

async fn get(client: &RestClient, path: &str) -> Value {
    let poll = || async {
        call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .ok()
    };
    wait_for(path, TIMEOUT, poll).await
}

/// Returns how often each step has run, for each instance.
pub(crate) async fn step_counts(client: &RestClient) -> Vec<Value> {
    let response = get(client, "node-instances?deployment_id=walk").await;
    let instances = response["items"].as_array().unwrap().iter();
    instances
        .map(|instance| instance["runtime_properties"]["done"].clone())
        .collect()
}

/// Returns the most recently created execution.
async fn latest_execution(client: &RestClient) -> Value {
    get(client, "executions?deployment_id=walk&_sort=-created_at&_size=1").await["items"][0].clone()
}

pub(crate) async fn messages(client: &RestClient, execution: &Value) -> Vec<String> {
    let id = execution["id"].as_str().unwrap();
    let events = get(client, &format!("events?execution_id={id}&_size=1000")).await;
    let events = events["items"].as_array().unwrap().iter();
    events
        .map(|event| event["message"].as_str().unwrap().to_owned())
        .collect()
}

pub(crate) fn operation_counts(execution: &Value) -> (Option<u64>, Option<u64>) {
    (
        execution["total_operations"].as_u64(),
        execution["finished_operations"].as_u64(),
    )
}

/// Uploads the plugin, and creates the deployment `walk`.
pub(crate) fn deploy(test: &TestCluster) -> Cfy {
    let cfy = Cfy::admin(test, "user1", 1);
    let dir = test.dir().join("plugin");
    cfy.upload_plugin(&dir);
    let blueprint = dir.join("walk/blueprint.yaml");
    std::fs::create_dir(dir.join("walk")).unwrap();
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    std::fs::write(dir.join("walk/workflow.py"), SCRIPT).unwrap();
    let path = blueprint.to_str().unwrap();
    cfy.assert_output(&["blueprints", "upload", "-b", "walk", path], &["uploaded"]);
    cfy.assert_output(&["deployments", "create", "walk", "-b", "walk"], &["created"]);
    cfy
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_workflows_run_fail_cancel_and_scale() {
    let test = TestCluster::shared().await;
    let cfy = &deploy(&test);
    let client = test.client(1);
    let start = |workflow| ["executions", "start", workflow, "-d", "walk"];

    let dry = [&start("steps")[..], &["--dry-run"]].concat();
    cfy.assert_output(&dry, &["execution succeeded (dry run)"]);
    assert_eq!(
        step_counts(&client).await,
        [Value::Null, Value::Null],
        "a dry run cannot make changes"
    );

    cfy.assert_output(&start("steps"), &["Finished executing workflow steps"]);
    let steps = latest_execution(&client).await;
    assert_eq!(operation_counts(&steps), (Some(6), Some(6)), "{steps:#}");
    assert_eq!(
        step_counts(&client).await,
        vec![json!({"0": 1, "1": 1, "2": 1}); INSTANCES]
    );
    let logged = messages(&client, &steps).await;
    let task = "'conclave_test_plugin.workflows.step'";
    for (message, times) in [
        ("Starting 'steps' workflow execution".to_owned(), 1),
        (format!("Sending task {task}"), 6),
        (format!("Task started {task}"), 6),
        (format!("Task succeeded {task}"), 6),
        ("step 1".to_owned(), INSTANCES),
        ("'steps' workflow execution succeeded".to_owned(), 1),
    ] {
        let count = logged.iter().filter(|text| **text == message).count();
        assert_eq!(count, times, "{message}: {logged:#?}");
    }

    cfy.assert_output(&start("one_by_one"), &["Finished executing workflow one_by_one"]);
    assert_eq!(operation_counts(&latest_execution(&client).await), (Some(2), Some(2)));
    cfy.assert_output(&start("scripted"), &["a script sees 2 instances"]);
    cfy.assert_output(&start("install_and_greet"), &["installed ['started', 'started']"]);
    cfy.assert_fails(&start("fails"), "fails has to fail");
    let failed = latest_execution(&client).await;
    let error = failed["error"].as_str().unwrap();
    assert!(
        failed["status"] == "failed" && error.contains("ValueError: fails has to fail"),
        "{error}"
    );

    check_cancellation(&client, cfy).await;
    check_scaling(&client, cfy).await;
}

/// Scales through the deployment modification routes, which only custom workflows use.
async fn check_scaling(client: &RestClient, cfy: &Cfy) {
    for (instances, keeps, after) in [(4, "false", 2), (3, "true", 3), (1, "true", 1)] {
        let instances_arg = format!("instances={instances}");
        let keeps = format!("keeps={keeps}");
        let start = [
            "executions",
            "start",
            "scales",
            "-d",
            "walk",
            "-p",
            &instances_arg,
            "-p",
            &keeps,
        ];
        cfy.assert_output(&start, &["Finished executing workflow scales"]);
        let current = get(client, "node-instances?deployment_id=walk").await;
        let current = current["items"].as_array().unwrap();
        assert!(
            current.len() == after && current.iter().all(|instance| instance["state"] == "started"),
            "{current:#?}"
        );
        let node = &get(client, "nodes?deployment_id=walk").await["items"][0];
        assert_eq!(
            (&node["number_of_instances"], &node["planned_number_of_instances"]),
            (&json!(after), &json!(after))
        );
    }
    let modifications = get(client, "deployment-modifications?deployment_id=walk&_sort=created_at").await;
    let statuses = modifications["items"].as_array().unwrap().iter();
    let statuses: Vec<&Value> = statuses.map(|modification| &modification["status"]).collect();
    assert_eq!(statuses, ["rolledback", "finished", "finished"]);
    let first = modifications["items"][0]["id"].as_str().unwrap();
    cfy.assert_fails(&["deployments", "modifications", "rollback", first], "already ended");
}

pub(crate) async fn start_steps(client: &RestClient, steps: usize, seconds: f64) -> String {
    let parameters = json!({"steps": steps, "seconds": seconds});
    let body = json!({"deployment_id": "walk", "workflow_id": "steps", "parameters": parameters});
    let started = call(client, "POST", "/api/v3.1/executions", body).await.unwrap();
    started["id"].as_str().unwrap().to_owned()
}

pub(crate) async fn wait_for_end(client: &RestClient, id: &str) -> Value {
    let path = format!("executions/{id}");
    let poll = || async { Some(get(client, &path).await).filter(|execution| !execution["ended_at"].is_null()) };
    wait_for("the workflow to end", TIMEOUT, poll).await
}

async fn check_cancellation(client: &RestClient, cfy: &Cfy) {
    let id = start_steps(client, 1, 600.0).await;
    let path = format!("operations?execution_id={id}&state=started&type=RemoteWorkflowTask");
    let running = || async { (get(client, &path).await["items"].as_array()?.len() == INSTANCES).then_some(()) };
    wait_for("the workflow's operations to start", TIMEOUT, running).await;
    cfy.assert_output(&["executions", "cancel", &id], &["cancel request"]);
    let cancelled = wait_for_end(client, &id).await;
    assert_eq!(cancelled["status"], "cancelled", "{cancelled:#}");
    let logged = messages(client, &cancelled).await;
    assert!(
        logged.contains(&"'steps' workflow execution cancelled".to_owned()),
        "{logged:#?}"
    );
}
