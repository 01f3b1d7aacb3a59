//! How far executions are, and how they go on after failures.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Map, Value, json};

const LONG: Duration = Duration::from_secs(60);

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {journal: {}}
dsl_definitions:
  say: &say {implementation: say.sh, executor: central_deployment_agent, max_retries: 0, inputs: {journal: {get_input: journal}}}
  again: &again {implementation: say.sh, executor: central_deployment_agent, max_retries: 9, retry_interval: 2, inputs: {journal: {get_input: journal}}}
node_templates:
  bed:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle: {create: *say, configure: *again, start: *say, stop: *say, delete: *say}
";

/// It fails for as long as there is a file of its name beside the journal.
const SCRIPT: &str = "#!/bin/bash
name=$(ctx operation name)
echo ${name##*.} >> $journal
[ ! -e $journal.${name##*.} ]
";

struct Garden<'t> {
    client: RestClient,
    journal: &'t Path,
}

impl Garden<'_> {
    async fn get(&self, path: &str) -> Value {
        call(&self.client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .unwrap()
    }

    /// Makes an operation fail, or no longer.
    fn fail(&self, operation: &str, fails: bool) {
        let file = self.journal.with_extension(operation);
        let done = if fails {
            std::fs::write(file, "")
        } else {
            std::fs::remove_file(file)
        };
        done.unwrap();
    }

    /// What has run since it was asked last.
    fn said(&self) -> Vec<String> {
        let said = std::fs::read_to_string(self.journal).unwrap();
        std::fs::write(self.journal, "").unwrap();
        said.lines().map(str::to_owned).collect()
    }

    async fn end(&self, id: &str) -> Value {
        wait_for("the end of an execution", LONG, || async {
            Some(self.get(&format!("executions/{id}")).await).filter(|found| !found["ended_at"].is_null())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn executions_say_how_far_they_are_and_go_on_after_failures() {
    let config = json!({"workflows": {"subgraph_retries": 1}});
    let config: Map<String, Value> = serde_json::from_value(config).unwrap();
    let test = TestCluster::in_process_with(1, config).await;
    let journal = test.dir().join("journal");
    std::fs::write(&journal, "").unwrap();
    std::fs::set_permissions(&journal, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
    let garden = Garden {
        client: test.client(1),
        journal: &journal,
    };
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("say.sh", SCRIPT.to_owned())]);
    upload(&garden.client, "garden", &files).await.unwrap();
    let made = json!({"blueprint_id": "garden", "inputs": {"journal": journal}});
    call(&garden.client, "PUT", "/api/v3.1/deployments/garden", made)
        .await
        .unwrap();
    let start = async |workflow: &str, more: Value| {
        let mut body = json!({"deployment_id": "garden", "workflow_id": workflow});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let started = call(&garden.client, "POST", "/api/v3.1/executions", body)
            .await
            .unwrap();
        started["id"].as_str().unwrap().to_owned()
    };
    let cfy = Cfy::admin(&test, "user1", 1);

    // While an operation waits for its next attempt, everybody sees that.
    garden.fail("configure", true);
    let first = start("install", json!({})).await;
    let waiting = wait_for("another attempt", LONG, || async {
        let found = garden.get(&format!("executions/{first}")).await;
        let waits = found["waits_for"][0]["what"].as_str().unwrap_or_default().to_owned();
        waits.starts_with("another attempt").then_some(found)
    });
    let waiting = waiting.await;
    assert_eq!(
        (&waiting["total_operations"], &waiting["finished_operations"]),
        (&json!(3), &json!(1)),
        "{waiting:#}"
    );
    let next = waiting["waits_for"][0]["id"].as_str().unwrap();
    cfy.shows(
        &["executions", "operations", "get", next],
        &["attempt", "started_at", "execute_after"],
    );
    cfy.shows(
        &["executions", "operations", "list", &first],
        &["script_runner.tasks.run", "rescheduled", "node1"],
    );
    let second = start("uninstall", json!({"queue": true})).await;
    let queued = garden.get(&format!("executions/{second}")).await;
    let behind = format!("execution {first} (install) of the same deployment");
    assert_eq!(
        (&queued["status"], &queued["waits_for"][0]["what"]),
        (&json!("queued"), &json!(behind))
    );
    cfy.shows(&["events", "list", &second], &["queued: it begins after execution"]);
    garden.fail("configure", false);
    assert_eq!(garden.end(&first).await["status"], "terminated");
    let done = garden.end(&second).await;
    assert_eq!(
        (&done["status"], &done["waits_for"]),
        (&json!("terminated"), &json!([]))
    );
    garden.said();

    // A lifecycle that fails is run again once, as the configuration says.
    garden.fail("start", true);
    let failed = start("install", json!({})).await;
    assert_eq!(garden.end(&failed).await["status"], "failed");
    let once = ["create", "configure", "start"];
    assert_eq!(garden.said(), [&once[..], &["stop", "delete"], &once].concat());
    // Who resumes it gets the lifecycle's runs back too; what the failed start has left is taken back first.
    cfy.shows(&["executions", "resume", &failed], &["Resuming execution"]);
    assert_eq!(garden.end(&failed).await["status"], "failed");
    let again = [&["stop", "start", "stop", "delete"], &once[..]].concat();
    assert_eq!(garden.said(), again);
    garden.fail("start", false);
    cfy.shows(&["executions", "resume", &failed], &["Resuming execution"]);
    let done = garden.end(&failed).await;
    assert_eq!(garden.said(), ["stop", "start"]);
    assert_eq!(
        (&done["status"], &done["total_operations"]),
        (&json!("terminated"), &done["finished_operations"])
    );
    cfy.shows(
        &["events", "list", &failed],
        &[
            "Attempting to re-run node lifecycle",
            "Finished rolling back, now resuming install",
        ],
    );
}
