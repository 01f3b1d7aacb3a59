//! Every command of the unmodified `cfy` that starts, cancels, resumes, summarizes or deletes executions, on a
//! three-node cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);

/// A blueprint whose `create` operation waits for a file.
const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs: {folder: {}, depth: {default: 1}}
node_types:
  Bed: {derived_from: cloudify.nodes.Root, properties: {depth: {default: 1}}}
node_templates:
  bed:
    type: Bed
    properties: {depth: {get_input: depth}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: dig.sh, executor: central_deployment_agent, inputs: {folder: {get_input: folder}}}
        delete: {implementation: fill.sh, executor: central_deployment_agent}
outputs: {made: {value: MADE}}
";

const CREATE_SCRIPT: &str =
    "#!/bin/bash\necho x >> \"$folder/begun\"\nuntil [ -e \"$folder/go\" ]; do sleep 0.1; done\n";

struct Fixture<'t> {
    cfy: &'t Cfy,
    client: RestClient,
    dir: &'t Path,
}

impl Fixture<'_> {
    /// Runs `cfy` with space-separated arguments, and checks that its output contains each string in `expected`.
    fn assert_output(&self, line: &str, expected: &[&str]) {
        self.cfy.assert_output(&line.split(' ').collect::<Vec<_>>(), expected);
    }

    fn assert_rejected(&self, line: &str, expected_error: &str) {
        self.cfy
            .assert_fails(&line.split(' ').collect::<Vec<_>>(), expected_error);
    }

    async fn get(&self, path: &str) -> Value {
        call(&self.client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .unwrap()
    }

    async fn deploy(&self, id: &str, blueprint: &str, parent: &str) {
        let labels = if parent.is_empty() {
            json!([])
        } else {
            json!([{"csys-obj-parent": parent}])
        };
        let body = json!({
            "blueprint_id": blueprint, "inputs": {"folder": self.dir}, "labels": labels,
        });
        call(&self.client, "PUT", &format!("/api/v3.1/deployments/{id}"), body)
            .await
            .unwrap();
    }

    /// Waits until more than `before` operations have started, and returns their number.
    async fn wait_for_operation(&self, before: usize) -> usize {
        let started = || {
            std::fs::read_to_string(self.dir.join("begun"))
                .unwrap_or_default()
                .lines()
                .count()
        };
        wait_for("an operation", TIMEOUT, || async {
            Some(started()).filter(|started| *started > before)
        })
        .await
    }

    async fn assert_ends_with(&self, id: &str, status: &str) {
        let ended = wait_for("the execution to end", TIMEOUT, || async {
            Some(self.get(&format!("executions/{id}")).await).filter(|current| !current["ended_at"].is_null())
        });
        let ended = ended.await;
        assert_eq!(ended["status"], status, "{ended:#}");
    }

    async fn assert_group_ends_with(&self, id: &str, status: &str) {
        let path = format!("execution-groups/{id}");
        let ended = wait_for("the group to end", TIMEOUT, || async {
            let current = self.get(&path).await;
            ["terminated", "failed"]
                .contains(&current["status"].as_str()?)
                .then_some(current)
        });
        let ended = ended.await;
        let mut errors = Vec::new();
        for execution in ended["execution_ids"].as_array().unwrap() {
            let current = self.get(&format!("executions/{}", execution.as_str().unwrap())).await;
            errors.push(current["error"].clone());
        }
        assert_eq!(ended["status"], status, "{errors:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn executions_are_managed_with_cfy() {
    let test = TestCluster::in_process(3).await;
    let dir = test.dir().join("files");
    std::fs::create_dir(&dir).unwrap();
    std::fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    let cfy = Cfy::admin(&test, "gardener", 2);
    let fixture = Fixture {
        cfy: &cfy,
        client: test.client(1),
        dir: &dir,
    };
    for id in ["old", "new"] {
        let files = BTreeMap::from([
            ("blueprint.yaml", BLUEPRINT.replace("MADE", id)),
            ("dig.sh", CREATE_SCRIPT.to_owned()),
            ("fill.sh", "#!/bin/bash\n".to_owned()),
        ]);
        upload(&fixture.client, id, &files).await.unwrap();
    }
    for (id, parent) in [("plot", ""), ("garden", ""), ("bed", "garden"), ("row", "bed")] {
        let blueprint = if id == "plot" { "new" } else { "old" };
        fixture.deploy(id, blueprint, parent).await;
    }
    check_single_execution(&fixture).await;
    check_execution_groups(&fixture).await;

    fixture.assert_output(
        "executions summary status workflow_id",
        &["terminated", "update", "TOTAL"],
    );
    fixture.assert_output("executions delete --keep-last 1", &["Deleted "]);
    fixture.assert_output("executions delete", &["Deleted 1 executions"]);
    fixture.assert_output("executions delete", &["No executions to delete"]);

    // Child deployments must be uninstalled first.
    fixture.assert_rejected("uninstall garden", "is the parent of deployment bed");
    fixture.assert_output(
        "uninstall garden --recursive",
        &["execution succeeded", "Deployment deleted", "Blueprint deleted"],
    );
    let remaining = fixture.get("deployments?_include=id").await;
    assert_eq!(remaining["items"], json!([{"id": "plot"}]));
    fixture.assert_rejected("executions list -d garden", "Deployment garden does not exist");
}

async fn check_single_execution(fixture: &Fixture<'_>) {
    fixture.assert_output(
        "executions start install -d plot --dry-run",
        &["(dry run)", "Finished executing workflow install"],
    );
    fixture.assert_rejected(
        "executions start install -d plot --timeout 3",
        "Timed out waiting for workflow 'install'",
    );
    let mut started = fixture.wait_for_operation(0).await;
    let id = &fixture.get("executions?deployment_id=plot&status=started").await["items"][0]["id"];
    let id = id.as_str().unwrap();
    fixture.assert_output(
        "executions list -d plot",
        &[id, "create_deployment_environment", "started", "completed"],
    );
    fixture.assert_output(&format!("executions get {id}"), &["install", "started", "plot"]);
    fixture.assert_rejected(
        "executions start uninstall -d plot",
        "currently running for this deployment",
    );
    fixture.assert_output(
        "executions start uninstall -d plot --queue",
        &["Execution is being queued"],
    );
    fixture.assert_output(
        "executions start uninstall -d plot --schedule 209901010000+0000",
        &["Execution is scheduled"],
    );
    for status in ["queued", "scheduled"] {
        let waiting = fixture
            .get(&format!("executions?deployment_id=plot&status={status}"))
            .await;
        let waiting = waiting["items"][0]["id"].as_str().unwrap().to_owned();
        fixture.assert_output(&format!("executions cancel {waiting}"), &["A cancel request"]);
        fixture.assert_ends_with(&waiting, "cancelled").await;
    }

    // An execution can be resumed however it was cancelled.
    for cancel_flag in ["", " --force", " --kill"] {
        fixture.assert_output(&format!("executions cancel {id}{cancel_flag}"), &["A cancel request"]);
        fixture.assert_ends_with(id, "cancelled").await;
        fixture.assert_rejected(&format!("executions cancel {id}"), "because it's in status cancelled");
        fixture.assert_output(
            &format!("executions resume {id} --reset-operations"),
            &["A resume request"],
        );
        started = fixture.wait_for_operation(started).await;
    }
    std::fs::write(fixture.dir.join("go"), "").unwrap();
    fixture.assert_ends_with(id, "terminated").await;
    fixture.assert_rejected(&format!("executions resume {id}"), "in state: `terminated`");
    fixture.assert_output(&format!("executions graphs list {id}"), &["install"]);
    fixture.assert_output(
        &format!("executions operations list {id}"),
        &["script_runner.tasks.run", "succeeded"],
    );
    fixture.assert_output(
        &format!("executions operations list {id} --show-internal --state succeeded"),
        &["Node instance started"],
    );
    fixture.assert_output(
        &format!("events list {id}"),
        &["Resuming 'install' workflow execution", "execution succeeded"],
    );

    fixture.assert_output(
        "executions start scale -d plot -p scalable_entity_name=bed -p delta=1",
        &["Finished executing workflow scale"],
    );
    let modification = fixture.get("deployment-modifications?deployment_id=plot").await["items"][0].clone();
    let modification = modification["id"].as_str().unwrap();
    fixture.assert_output("deployments modifications list plot", &[modification, "finished"]);
    fixture.assert_output(
        &format!("deployments modifications get {modification}"),
        &["Added node instances", "bed_"],
    );
}

async fn check_execution_groups(fixture: &Fixture<'_>) {
    fixture.assert_output("deployments groups create all", &["Group all created"]);
    fixture.assert_output(
        "deployments groups extend all -d bed -d row",
        &["It now contains 2 deployments"],
    );
    fixture.assert_output(
        "executions groups start -g all install",
        &["Finished executing workflow install"],
    );
    let id = fixture.get("execution-groups").await["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    fixture.assert_output(
        &format!("executions groups details {id}"),
        &["install", "Last 10 logs", "terminated"],
    );
    fixture.assert_output(
        &format!("executions summary deployment_id --group-id {id}"),
        &["bed", "row"],
    );

    fixture.assert_rejected("deployments groups update-deployments all -b neither", "404");
    fixture.assert_output("deployments labels add csys-allow-reinstall:bed bed", &[]);
    fixture.assert_output("deployments labels add csys-allow-reinstall:bed row", &[]);
    fixture.assert_output(
        "deployments groups update-deployments all -b new -i depth=2 --force",
        &["follow this execution group"],
    );
    let path = "execution-groups?workflow_id=csys_update_deployment";
    let id = fixture.get(path).await["items"][0]["id"].as_str().unwrap().to_owned();
    fixture.assert_group_ends_with(&id, "terminated").await;
    for deployment in ["bed", "row"] {
        let outputs = fixture.get(&format!("deployments/{deployment}/outputs")).await;
        assert_eq!(outputs["outputs"]["made"], "new");
    }
    fixture.assert_output("deployments history -d row", &["successful"]);
}
