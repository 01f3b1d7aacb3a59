//! Workflows of the tests' own plugin: Python code that drives its own graph, on a cluster that has the plugin.

use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(90);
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
    let look = || async {
        call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .ok()
    };
    wait_for(path, LONG, look).await
}

/// How often each step was done, on each instance.
async fn done(client: &RestClient) -> Vec<Value> {
    let found = get(client, "node-instances?deployment_id=walk").await;
    let instances = found["items"].as_array().unwrap().iter();
    instances
        .map(|instance| instance["runtime_properties"]["done"].clone())
        .collect()
}

/// The execution that was started last.
async fn last(client: &RestClient) -> Value {
    get(client, "executions?deployment_id=walk&_sort=-created_at&_size=1").await["items"][0].clone()
}

async fn messages(client: &RestClient, execution: &Value) -> Vec<String> {
    let id = execution["id"].as_str().unwrap();
    let events = get(client, &format!("events?execution_id={id}&_size=1000")).await;
    let events = events["items"].as_array().unwrap().iter();
    events
        .map(|event| event["message"].as_str().unwrap().to_owned())
        .collect()
}

fn counts(execution: &Value) -> (Option<u64>, Option<u64>) {
    (
        execution["total_operations"].as_u64(),
        execution["finished_operations"].as_u64(),
    )
}

/// Runs the workflows; the last of them loses its manager, which is started again.
pub async fn run(test: &TestCluster, cfy: &Cfy, folder: &Path) {
    let blueprint = folder.join("walk/blueprint.yaml");
    std::fs::create_dir(folder.join("walk")).unwrap();
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    std::fs::write(folder.join("walk/workflow.py"), SCRIPT).unwrap();
    let path = blueprint.to_str().unwrap();
    cfy.shows(&["blueprints", "upload", "-b", "walk", path], &["uploaded"]);
    cfy.shows(&["deployments", "create", "walk", "-b", "walk"], &["created"]);
    let client = test.client(1);
    let start = |workflow| ["executions", "start", workflow, "-d", "walk"];

    let dry = [&start("steps")[..], &["--dry-run"]].concat();
    cfy.shows(&dry, &["execution succeeded (dry run)"]);
    assert_eq!(
        done(&client).await,
        [Value::Null, Value::Null],
        "a dry run cannot make changes"
    );

    cfy.shows(&start("steps"), &["Finished executing workflow steps"]);
    let steps = last(&client).await;
    assert_eq!(counts(&steps), (Some(6), Some(6)), "{steps:#}");
    assert_eq!(done(&client).await, vec![json!({"0": 1, "1": 1, "2": 1}); INSTANCES]);
    let said = messages(&client, &steps).await;
    let task = "'conclave_test_plugin.workflows.step'";
    for (message, times) in [
        ("Starting 'steps' workflow execution".to_owned(), 1),
        (format!("Sending task {task}"), 6),
        (format!("Task started {task}"), 6),
        (format!("Task succeeded {task}"), 6),
        ("step 1".to_owned(), INSTANCES),
        ("'steps' workflow execution succeeded".to_owned(), 1),
    ] {
        let found = said.iter().filter(|text| **text == message).count();
        assert_eq!(found, times, "{message}: {said:#?}");
    }

    cfy.shows(&start("one_by_one"), &["Finished executing workflow one_by_one"]);
    assert_eq!(counts(&last(&client).await), (Some(2), Some(2)));
    cfy.shows(&start("scripted"), &["a script sees 2 instances"]);
    cfy.shows(&start("install_and_greet"), &["installed ['started', 'started']"]);
    cfy.refuses(&start("fails"), "fails has to fail");
    let failed = last(&client).await;
    let error = failed["error"].as_str().unwrap();
    assert!(
        failed["status"] == "failed" && error.contains("ValueError: fails has to fail"),
        "{error}"
    );

    is_cancelled(&client, cfy).await;
    goes_on_without_its_manager(test).await;
    scales(&client, cfy).await;
}

/// Through the routes for modifications, which only code like this uses.
async fn scales(client: &RestClient, cfy: &Cfy) {
    for (instances, keeps, after) in [(4, "false", 2), (3, "true", 3), (1, "true", 1)] {
        let wanted = format!("instances={instances}");
        let keeps = format!("keeps={keeps}");
        let start = [
            "executions",
            "start",
            "scales",
            "-d",
            "walk",
            "-p",
            &wanted,
            "-p",
            &keeps,
        ];
        cfy.shows(&start, &["Finished executing workflow scales"]);
        let there = get(client, "node-instances?deployment_id=walk").await;
        let there = there["items"].as_array().unwrap();
        assert!(
            there.len() == after && there.iter().all(|instance| instance["state"] == "started"),
            "{there:#?}"
        );
        let node = &get(client, "nodes?deployment_id=walk").await["items"][0];
        assert_eq!(
            (&node["number_of_instances"], &node["planned_number_of_instances"]),
            (&json!(after), &json!(after))
        );
    }
    let modifications = get(client, "deployment-modifications?deployment_id=walk&_sort=created_at").await;
    let ended = modifications["items"].as_array().unwrap().iter();
    let ended: Vec<&Value> = ended.map(|modification| &modification["status"]).collect();
    assert_eq!(ended, ["rolledback", "finished", "finished"]);
    let first = modifications["items"][0]["id"].as_str().unwrap();
    cfy.refuses(&["deployments", "modifications", "rollback", first], "already ended");
}

async fn start_steps(client: &RestClient, steps: usize, seconds: f64) -> String {
    let parameters = json!({"steps": steps, "seconds": seconds});
    let body = json!({"deployment_id": "walk", "workflow_id": "steps", "parameters": parameters});
    let started = call(client, "POST", "/api/v3.1/executions", body).await.unwrap();
    started["id"].as_str().unwrap().to_owned()
}

async fn ended(client: &RestClient, id: &str) -> Value {
    let path = format!("executions/{id}");
    let look = || async { Some(get(client, &path).await).filter(|execution| !execution["ended_at"].is_null()) };
    wait_for("the end of the workflow", LONG, look).await
}

async fn is_cancelled(client: &RestClient, cfy: &Cfy) {
    let id = start_steps(client, 1, 600.0).await;
    let path = format!("operations?execution_id={id}&state=started&type=RemoteWorkflowTask");
    let running = || async { (get(client, &path).await["items"].as_array()?.len() == INSTANCES).then_some(()) };
    wait_for("its operations", LONG, running).await;
    cfy.shows(&["executions", "cancel", &id], &["cancel request"]);
    let cancelled = ended(client, &id).await;
    assert_eq!(cancelled["status"], "cancelled", "{cancelled:#}");
    let said = messages(client, &cancelled).await;
    assert!(
        said.contains(&"'steps' workflow execution cancelled".to_owned()),
        "{said:#?}"
    );
}

async fn goes_on_without_its_manager(test: &TestCluster) {
    const STEPS: usize = 8;
    let before = done(&test.client(1)).await;
    let id = start_steps(&test.client(1), STEPS, 0.5).await;
    let half_way = || async {
        let done = done(&test.client(1)).await;
        (done[0]["3"] == 1).then_some(())
    };
    wait_for("the fourth step", LONG, half_way).await;
    let ask = format!("SELECT replace(owner, 'node', '') FROM executions WHERE id = '{id}'");
    let owner: u8 = test.database(1).run(&ask).await.unwrap()[0].parse().unwrap();
    test.cluster.kill(owner);
    let survivor = (1..=3).find(|number| *number != owner).unwrap();
    let client = test.client(survivor);
    let execution = ended(&client, &id).await;
    let said = messages(&client, &execution).await;
    if execution["status"] != "terminated" {
        test.fail(&format!("{execution:#}: {said:#?}"));
    }
    for (instance, before) in done(&client).await.iter().zip(before) {
        for step in 0..STEPS {
            let times = |counts: &Value| counts[step.to_string()].as_u64().unwrap_or(0);
            assert_eq!(
                times(instance),
                times(&before) + 1,
                "step {step}: {instance} after {before}"
            );
        }
    }
    assert_eq!(counts(&execution), (Some(16), Some(16)));
    assert!(
        said.contains(&"Resuming 'steps' workflow execution".to_owned()),
        "{said:#?}"
    );
    test.cluster.start(owner).await.unwrap();
}
