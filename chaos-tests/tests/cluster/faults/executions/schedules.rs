//! Scheduled workflows while nodes are killed.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_4
imports: [cloudify/types/types.yaml]
deployment_settings:
  default_schedules:
    yearly: {workflow: heal, since: +1 day, recurrence: 1 year, default_enabled: false}
node_templates:
  bed:
    type: cloudify.nodes.Root
    interfaces:
      garden:
        water: {implementation: water.sh, executor: central_deployment_agent}
        burn: {implementation: burn.sh, executor: central_deployment_agent, max_retries: 0}
";

async fn schedule(client: &RestClient, id: &str) -> Value {
    let path = format!("/api/v3.1/execution-schedules/{id}?deployment_id=garden");
    call(client, "GET", &path, Value::Null).await.unwrap()
}

/// Creates a schedule that runs an operation every two seconds, starting immediately.
async fn create_recurring_schedule(client: &RestClient, id: &str, operation: &str, extra_fields: Value) {
    let mut body = json!({
        "workflow_id": "execute_operation",
        "parameters": {"operation": operation},
        "since": "2026-01-01",
        "recurrence": "2 seconds",
    });
    body.as_object_mut()
        .unwrap()
        .extend(extra_fields.as_object().unwrap().clone());
    let path = format!("/api/v3.1/execution-schedules/{id}?deployment_id=garden");
    call(client, "PUT", &path, body).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_occurrence_starts_once() {
    check_schedules(TestCluster::in_process(1).await, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_occurrence_starts_once_despite_node_loss() {
    check_schedules(TestCluster::minimal(3).await, &[2, 3]).await;
}

async fn check_schedules(test: TestCluster, lost_nodes: &[u8]) {
    let client = test.client(1);
    let journal = test.dir().join("journal");
    let files = BTreeMap::from([
        ("blueprint.yaml", BLUEPRINT.to_owned()),
        (
            "water.sh",
            format!("#!/bin/bash\necho watered >> {}\n", journal.display()),
        ),
        ("burn.sh", "#!/bin/bash\nexit 1\n".to_owned()),
    ]);
    upload(&client, "garden", &files).await.unwrap();
    let deployment = json!({"blueprint_id": "garden"});
    call(&client, "PUT", "/api/v3.1/deployments/garden", deployment)
        .await
        .unwrap();
    check_schedule_commands(&Cfy::admin(&test, "user1", 1));

    create_recurring_schedule(&client, "fire", "garden.burn", json!({"stop_on_fail": true})).await;
    let stopped = wait_for("the failing schedule to be disabled", TIMEOUT, || async {
        Some(schedule(&client, "fire").await).filter(|current| current["enabled"] == false)
    });
    let stopped = stopped.await;
    assert!(
        stopped["latest_error"].as_str().unwrap().contains("has failed"),
        "{stopped:#}"
    );
    let parameters = json!({"operation": "garden.burn"});
    let started = list_executions(&client)
        .await
        .into_iter()
        .filter(|execution| execution["parameters"]["operation"] == parameters["operation"]);
    assert_eq!(started.count(), 1);

    check_missed_occurrences_respect_slip(&test, &client).await;

    create_recurring_schedule(&client, "rain", "garden.water", json!({})).await;
    let lines = || std::fs::read_to_string(&journal).unwrap_or_default().lines().count();
    wait_for("two scheduled executions", TIMEOUT, || async {
        (lines() >= 2).then_some(())
    })
    .await;
    for &lost in lost_nodes {
        let before = lines();
        wait_for("scheduled executions", TIMEOUT, || async {
            (lines() > before + 1).then_some(())
        })
        .await;
        test.cluster.kill(lost);
        let before = lines();
        wait_for("scheduled executions after the node was killed", TIMEOUT, || async {
            (lines() > before + 2).then_some(())
        })
        .await;
        test.assert_status_matches_loss_of(lost).await;
        test.cluster.start(lost).await.unwrap();
        if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
            test.fail(&error);
        }
    }
    let cfy = Cfy::admin(&test, "user2", test.cluster.size());
    cfy.assert_output(
        &["deployments", "schedule", "disable", "garden", "rain"],
        &["disabled successfully"],
    );
    let runs = wait_for("the last scheduled execution to end", TIMEOUT, || async {
        let runs = list_executions(&client)
            .await
            .into_iter()
            .filter(|execution| execution["parameters"]["operation"] == "garden.water");
        let runs: Vec<Value> = runs.collect();
        runs.iter()
            .all(|execution| !execution["ended_at"].is_null())
            .then_some(runs)
    });
    let runs = runs.await;
    assert!(
        runs.iter().all(|execution| execution["status"] == "terminated"),
        "{runs:#?}"
    );
    let occurrences =
        "SELECT count(DISTINCT occurrence) FROM executions e JOIN execution_schedules s ON s.row_id = e.schedule_row_id
        WHERE s.id = 'rain'";
    let occurrences = test.database(1).run(occurrences).await.unwrap();
    assert_eq!(
        occurrences[0],
        runs.len().to_string(),
        "each occurrence must start exactly one execution"
    );
    // An operation that was running on a killed node is rerun.
    let lines = lines();
    assert!(
        (runs.len()..=runs.len() + lost_nodes.len()).contains(&lines),
        "{lines} of {}",
        runs.len()
    );
}

async fn list_executions(client: &RestClient) -> Vec<Value> {
    let path = "/api/v3.1/executions?workflow_id=execute_operation&_size=1000";
    let response = call(client, "GET", path, Value::Null).await.unwrap();
    response["items"].as_array().unwrap().clone()
}

fn check_schedule_commands(cfy: &Cfy) {
    let schedule = |arguments: &[&'static str]| [&["deployments", "schedule"], arguments].concat();
    let create = [
        "create",
        "garden",
        "heal",
        "-n",
        "weekly",
        "-s",
        "2030-01-01 08:00",
        "--tz",
        "Europe/Berlin",
        "-r",
        "1 week",
    ];
    cfy.assert_output(&schedule(&create), &["created successfully"]);
    cfy.assert_fails(&schedule(&create), "already");
    let listed = ["yearly", "weekly", "2030-01-01 07:00:00"];
    cfy.assert_output(&schedule(&["list", "garden"]), &listed);
    cfy.assert_output(
        &schedule(&["get", "garden", "weekly", "--preview", "2"]),
        &[
            "1 week",
            "Computed 1000 upcoming occurrences",
            "2030-01-01 07:00:00",
            "2030-01-08 07:00:00",
        ],
    );
    let cron = ["update", "garden", "weekly", "-r", "30 3 * * sat", "--slip", "5"];
    cfy.assert_output(&schedule(&cron), &["updated successfully"]);
    cfy.assert_output(&schedule(&["list", "garden"]), &["2030-01-05 03:30:00"]);
    cfy.assert_output(
        &schedule(&[
            "update",
            "garden",
            "weekly",
            "--rrule",
            "RRULE:FREQ=DAILY;INTERVAL=3;COUNT=2",
        ]),
        &["updated"],
    );
    cfy.assert_output(
        &schedule(&["get", "garden", "weekly", "--preview", "5"]),
        &["Computed 2 upcoming", "2030-01-04 07:00:00"],
    );
    cfy.assert_output(
        &schedule(&["summary", "workflow_id"]),
        &["heal", "1 year", "FREQ=DAILY"],
    );
    cfy.assert_fails(
        &schedule(&["update", "garden", "weekly", "-r", "often"]),
        "not a legal recurrence expression",
    );
    let unknown = ["create", "garden", "dance", "-s", "2030-01-01 08:00", "-r", "1 week"];
    cfy.assert_fails(&schedule(&unknown), "Workflow dance does not exist");
    cfy.assert_output(&schedule(&["disable", "garden", "weekly"]), &["disabled successfully"]);
    cfy.assert_fails(&schedule(&["disable", "garden", "weekly"]), "already disabled");
    cfy.assert_output(&schedule(&["enable", "garden", "weekly"]), &["enabled successfully"]);
    cfy.assert_output(&schedule(&["delete", "garden", "weekly"]), &["deleted successfully"]);
    cfy.assert_fails(&schedule(&["get", "garden", "weekly"]), "was not found");
}

/// Puts the database into the state that it would have after all managers were down for ten minutes. Checks that each
/// schedule's `slip` decides whether the missed occurrence runs.
async fn check_missed_occurrences_respect_slip(test: &TestCluster, client: &RestClient) {
    for (id, slip) in [("strict", 0), ("patient", 30)] {
        let daily = json!({
            "workflow_id": "execute_operation",
            "parameters": {"operation": "garden.none"},
            "since": "2026-01-01",
            "slip": slip,
            "recurrence": "1 day",
        });
        let path = format!("/api/v3.1/execution-schedules/{id}?deployment_id=garden");
        call(client, "PUT", &path, daily).await.unwrap();
    }
    let simulate_downtime = "UPDATE execution_schedules
        SET since = date_trunc('second', now()) - interval '10 minutes', version = version + 1,
            next_occurrence = date_trunc('second', now()) - interval '10 minutes'
        WHERE id IN ('strict', 'patient')";
    test.database(1).run(simulate_downtime).await.unwrap();
    let strict = wait_for("the strict schedule to report a missed occurrence", TIMEOUT, || async {
        Some(schedule(client, "strict").await).filter(|current| !current["latest_error"].is_null())
    });
    let strict = strict.await;
    assert!(
        strict["latest_error"].as_str().unwrap().starts_with("missed"),
        "{strict:#}"
    );
    assert_eq!(strict["latest_execution_status"], Value::Null);
    let lenient = wait_for("the late occurrence to run", TIMEOUT, || async {
        Some(schedule(client, "patient").await).filter(|current| current["latest_execution_status"] == "terminated")
    });
    let lenient = lenient.await;
    assert!(lenient["latest_error"].is_null(), "{lenient:#}");
}
