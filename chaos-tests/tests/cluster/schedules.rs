//! Workflows that start by themselves, while nodes are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(60);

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

/// A schedule of an operation that begins at once.
async fn repeat(client: &RestClient, id: &str, operation: &str, more: Value) {
    let mut body = json!({
        "workflow_id": "execute_operation", "parameters": {"operation": operation}, "since": "2026-01-01", "recurrence": "2 seconds",
    });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let path = format!("/api/v3.1/execution-schedules/{id}?deployment_id=garden");
    call(client, "PUT", &path, body).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_occurrence_begins_once_whichever_node_is_lost() {
    let test = TestCluster::minimal(3).await;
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
    through_the_command_line(&Cfy::admin(&test, "user1", 1));

    repeat(&client, "fire", "garden.burn", json!({"stop_on_fail": true})).await;
    let stopped = wait_for("the end of a schedule that fails", LONG, || async {
        Some(schedule(&client, "fire").await).filter(|found| found["enabled"] == false)
    });
    let stopped = stopped.await;
    assert!(
        stopped["latest_error"].as_str().unwrap().contains("has failed"),
        "{stopped:#}"
    );
    let parameters = json!({"operation": "garden.burn"});
    let started = executions(&client)
        .await
        .into_iter()
        .filter(|one| one["parameters"]["operation"] == parameters["operation"]);
    assert_eq!(started.count(), 1);

    missed_ones_are_handled_as_the_schedule_says(&test, &client).await;

    repeat(&client, "rain", "garden.water", json!({})).await;
    let lines = || std::fs::read_to_string(&journal).unwrap_or_default().lines().count();
    for lost in [2, 3] {
        let before = lines();
        wait_for("some rain", LONG, || async { (lines() > before + 1).then_some(()) }).await;
        test.cluster.kill(lost);
        let before = lines();
        wait_for("rain after the loss of a node", LONG, || async {
            (lines() > before + 2).then_some(())
        })
        .await;
        test.cluster.start(lost).await.unwrap();
        if let Err(error) = test.cluster.wait_healthy(1, LONG).await {
            test.fail(&error);
        }
    }
    let cfy = Cfy::admin(&test, "user2", 3);
    cfy.shows(
        &["deployments", "schedule", "disable", "garden", "rain"],
        &["disabled successfully"],
    );
    let rained = wait_for("the last rain", LONG, || async {
        let rained = executions(&client)
            .await
            .into_iter()
            .filter(|one| one["parameters"]["operation"] == "garden.water");
        let rained: Vec<Value> = rained.collect();
        rained.iter().all(|one| !one["ended_at"].is_null()).then_some(rained)
    });
    let rained = rained.await;
    assert!(rained.iter().all(|one| one["status"] == "terminated"), "{rained:#?}");
    let occurrences =
        "SELECT count(DISTINCT occurrence) FROM executions e JOIN execution_schedules s ON s.row_id = e.schedule_row_id
        WHERE s.id = 'rain'";
    let occurrences = test.database(1).run(occurrences).await.unwrap();
    assert_eq!(
        occurrences[0],
        rained.len().to_string(),
        "each execution is an occurrence of its own"
    );
    // An operation that was under way on a lost node is done again.
    let lines = lines();
    assert!(
        (rained.len()..=rained.len() + 2).contains(&lines),
        "{lines} of {}",
        rained.len()
    );
}

async fn executions(client: &RestClient) -> Vec<Value> {
    let path = "/api/v3.1/executions?workflow_id=execute_operation&_size=1000";
    let found = call(client, "GET", path, Value::Null).await.unwrap();
    found["items"].as_array().unwrap().clone()
}

fn through_the_command_line(cfy: &Cfy) {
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
    cfy.shows(&schedule(&create), &["created successfully"]);
    cfy.refuses(&schedule(&create), "already");
    let listed = ["yearly", "weekly", "2030-01-01 07:00:00"];
    cfy.shows(&schedule(&["list", "garden"]), &listed);
    cfy.shows(
        &schedule(&["get", "garden", "weekly", "--preview", "2"]),
        &[
            "1 week",
            "Computed 1000 upcoming occurrences",
            "2030-01-01 07:00:00",
            "2030-01-08 07:00:00",
        ],
    );
    let cron = ["update", "garden", "weekly", "-r", "30 3 * * sat", "--slip", "5"];
    cfy.shows(&schedule(&cron), &["updated successfully"]);
    cfy.shows(&schedule(&["list", "garden"]), &["2030-01-05 03:30:00"]);
    cfy.shows(
        &schedule(&[
            "update",
            "garden",
            "weekly",
            "--rrule",
            "RRULE:FREQ=DAILY;INTERVAL=3;COUNT=2",
        ]),
        &["updated"],
    );
    cfy.shows(
        &schedule(&["get", "garden", "weekly", "--preview", "5"]),
        &["Computed 2 upcoming", "2030-01-04 07:00:00"],
    );
    cfy.shows(
        &schedule(&["summary", "workflow_id"]),
        &["heal", "1 year", "FREQ=DAILY"],
    );
    cfy.refuses(
        &schedule(&["update", "garden", "weekly", "-r", "often"]),
        "not a legal recurrence expression",
    );
    let unknown = ["create", "garden", "dance", "-s", "2030-01-01 08:00", "-r", "1 week"];
    cfy.refuses(&schedule(&unknown), "Workflow dance does not exist");
    cfy.shows(&schedule(&["disable", "garden", "weekly"]), &["disabled successfully"]);
    cfy.refuses(&schedule(&["disable", "garden", "weekly"]), "already disabled");
    cfy.shows(&schedule(&["enable", "garden", "weekly"]), &["enabled successfully"]);
    cfy.shows(&schedule(&["delete", "garden", "weekly"]), &["deleted successfully"]);
    cfy.refuses(&schedule(&["get", "garden", "weekly"]), "was not found");
}

/// The record is brought into the state that it has when all managers were away for ten minutes.
async fn missed_ones_are_handled_as_the_schedule_says(test: &TestCluster, client: &RestClient) {
    for (id, slip) in [("strict", 0), ("patient", 30)] {
        let daily = json!({
            "workflow_id": "execute_operation", "parameters": {"operation": "garden.none"}, "since": "2026-01-01", "slip": slip,
            "recurrence": "1 day",
        });
        let path = format!("/api/v3.1/execution-schedules/{id}?deployment_id=garden");
        call(client, "PUT", &path, daily).await.unwrap();
    }
    let away = "UPDATE execution_schedules SET since = date_trunc('second', now()) - interval '10 minutes', version = version + 1,
            next_occurrence = date_trunc('second', now()) - interval '10 minutes' WHERE id IN ('strict', 'patient')";
    test.database(1).run(away).await.unwrap();
    let strict = wait_for("the decision about what was missed", LONG, || async {
        Some(schedule(client, "strict").await).filter(|found| !found["latest_error"].is_null())
    });
    let strict = strict.await;
    assert!(
        strict["latest_error"].as_str().unwrap().starts_with("missed"),
        "{strict:#}"
    );
    assert_eq!(strict["latest_execution_status"], Value::Null);
    let patient = wait_for("what was late", LONG, || async {
        Some(schedule(client, "patient").await).filter(|found| found["latest_execution_status"] == "terminated")
    });
    let patient = patient.await;
    assert!(patient["latest_error"].is_null(), "{patient:#}");
}
