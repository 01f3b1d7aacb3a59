//! Progress reporting of executions, and retrying and resuming after failures.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Map, Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {journal: {}}
dsl_definitions:
  say: &say
    implementation: say.sh
    executor: central_deployment_agent
    max_retries: 0
    inputs: {journal: {get_input: journal}}
  again: &again
    implementation: say.sh
    executor: central_deployment_agent
    max_retries: 9
    retry_interval: 2
    inputs: {journal: {get_input: journal}}
node_templates:
  bed:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle: {create: *say, configure: *again, start: *say, stop: *say, delete: *say}
";

/// The operation's script. It fails while a file with the operation's name exists next to the journal.
const SCRIPT: &str = "#!/bin/bash
name=$(ctx operation name)
echo ${name##*.} >> $journal
[ ! -e $journal.${name##*.} ]
";

struct Fixture<'t> {
    client: RestClient,
    journal: &'t Path,
}

impl Fixture<'_> {
    async fn get(&self, path: &str) -> Value {
        call(&self.client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .unwrap()
    }

    /// Sets whether an operation fails.
    fn set_failing(&self, operation: &str, fails: bool) {
        let file = self.journal.with_extension(operation);
        let result = if fails {
            std::fs::write(file, "")
        } else {
            std::fs::remove_file(file)
        };
        result.unwrap();
    }

    /// Returns the operations that have run since the previous call.
    fn take_journal(&self) -> Vec<String> {
        let content = std::fs::read_to_string(self.journal).unwrap();
        std::fs::write(self.journal, "").unwrap();
        content.lines().map(str::to_owned).collect()
    }

    async fn wait_for_end(&self, id: &str) -> Value {
        wait_for("the execution to end", TIMEOUT, || async {
            Some(self.get(&format!("executions/{id}")).await).filter(|execution| !execution["ended_at"].is_null())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn executions_report_progress_and_resume_after_failures() {
    let config = json!({"workflows": {"subgraph_retries": 1}});
    let config: Map<String, Value> = serde_json::from_value(config).unwrap();
    let test = TestCluster::standalone_with(config).await;
    let journal = test.dir().join("journal");
    std::fs::write(&journal, "").unwrap();
    std::fs::set_permissions(&journal, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
    let fixture = Fixture {
        client: test.client(1),
        journal: &journal,
    };
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("say.sh", SCRIPT.to_owned())]);
    upload(&fixture.client, "garden", &files).await.unwrap();
    let deployment = json!({"blueprint_id": "garden", "inputs": {"journal": journal}});
    call(&fixture.client, "PUT", "/api/v3.1/deployments/garden", deployment)
        .await
        .unwrap();
    let start = async |workflow: &str, extra_fields: Value| {
        let mut body = json!({"deployment_id": "garden", "workflow_id": workflow});
        body.as_object_mut()
            .unwrap()
            .extend(extra_fields.as_object().unwrap().clone());
        let started = call(&fixture.client, "POST", "/api/v3.1/executions", body)
            .await
            .unwrap();
        started["id"].as_str().unwrap().to_owned()
    };
    let cfy = Cfy::admin(&test, "user1", 1);

    // The API reports that an operation is waiting for a retry.
    fixture.set_failing("configure", true);
    let first = start("install", json!({})).await;
    let waiting = wait_for("another attempt", TIMEOUT, || async {
        let execution = fixture.get(&format!("executions/{first}")).await;
        let waits = execution["waits_for"][0]["what"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        waits.starts_with("another attempt").then_some(execution)
    });
    let waiting = waiting.await;
    assert_eq!(
        (&waiting["total_operations"], &waiting["finished_operations"]),
        (&json!(3), &json!(1)),
        "{waiting:#}"
    );
    let next = waiting["waits_for"][0]["id"].as_str().unwrap();
    cfy.assert_output(
        &["executions", "operations", "get", next],
        &["attempt", "started_at", "execute_after"],
    );
    cfy.assert_output(
        &["executions", "operations", "list", &first],
        &["script_runner.tasks.run", "rescheduled", "node1"],
    );
    let second = start("uninstall", json!({"queue": true})).await;
    let queued = fixture.get(&format!("executions/{second}")).await;
    let blocker = format!("execution {first} (install) of the same deployment");
    assert_eq!(
        (&queued["status"], &queued["waits_for"][0]["what"]),
        (&json!("queued"), &json!(blocker))
    );
    for field in ["status", "waits_for"] {
        let selected = fixture.get(&format!("executions/{second}?_include={field}")).await;
        assert_eq!(selected, json!({field: queued[field]}));
    }
    cfy.assert_output(&["events", "list", &second], &["queued: it begins after execution"]);
    fixture.set_failing("configure", false);
    assert_eq!(fixture.wait_for_end(&first).await["status"], "terminated");
    let finished = fixture.wait_for_end(&second).await;
    assert_eq!(
        (&finished["status"], &finished["waits_for"]),
        (&json!("terminated"), &json!([]))
    );
    fixture.take_journal();

    // A failed lifecycle is retried once, as `subgraph_retries` specifies.
    fixture.set_failing("start", true);
    let failed = start("install", json!({})).await;
    assert_eq!(fixture.wait_for_end(&failed).await["status"], "failed");
    let once = ["create", "configure", "start"];
    assert_eq!(fixture.take_journal(), [&once[..], &["stop", "delete"], &once].concat());
    // Resuming also resets the lifecycle's retries. The failed `start` is repeated first.
    cfy.assert_output(&["executions", "resume", &failed], &["Resuming execution"]);
    assert_eq!(fixture.wait_for_end(&failed).await["status"], "failed");
    let after_resume = [&["start", "stop", "delete"], &once[..]].concat();
    assert_eq!(fixture.take_journal(), after_resume);
    fixture.set_failing("start", false);
    cfy.assert_output(&["executions", "resume", &failed], &["Resuming execution"]);
    let finished = fixture.wait_for_end(&failed).await;
    assert_eq!(fixture.take_journal(), ["start"]);
    assert_eq!(
        (&finished["status"], &finished["total_operations"]),
        (&json!("terminated"), &finished["finished_operations"])
    );
    cfy.assert_output(&["events", "list", &failed], &["Attempting to re-run node lifecycle"]);
}
