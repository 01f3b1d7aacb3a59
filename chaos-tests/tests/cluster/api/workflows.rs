//! The built-in workflows, started and controlled through the API of a complete manager.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_types:
  garden.Bed:
    derived_from: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.validation:
        check_status: {implementation: status.sh, executor: central_deployment_agent}
      cloudify.interfaces.lifecycle:
        create: {implementation: say.sh, executor: central_deployment_agent}
        delete: {implementation: say.sh, executor: central_deployment_agent}
node_templates:
  bed:
    type: garden.Bed
    capabilities: {scalable: {properties: {max_instances: 3}}}
  vm:
    type: cloudify.nodes.Compute
    properties: {ip: 127.0.0.1, agent_config: {install_method: none}}
  fence:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.connected_to, target: bed}]
";

const HOSTED: &str = "
  hosted:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.contained_in, target: vm}]
    interfaces: {cloudify.interfaces.lifecycle: {create: say.sh}}
";

/// A deployment on which the test runs workflows.
struct Deployment<'c> {
    client: &'c RestClient,
    id: &'static str,
}

impl<'c> Deployment<'c> {
    async fn new(client: &'c RestClient, id: &'static str, blueprint: String) -> Self {
        let files = BTreeMap::from([
            ("blueprint.yaml", blueprint),
            (
                "say.sh",
                "#!/bin/bash\nctx logger info \"$(ctx operation name) of $(ctx instance id)\"\n".to_owned(),
            ),
            (
                "status.sh",
                "#!/bin/bash\n[ \"$(ctx instance runtime-properties ill)\" != yes ]\n".to_owned(),
            ),
        ]);
        upload(client, id, &files).await.unwrap();
        let created = call(
            client,
            "PUT",
            &format!("/api/v3.1/deployments/{id}"),
            json!({"blueprint_id": id}),
        )
        .await;
        created.unwrap();
        Self { client, id }
    }

    async fn start(&self, workflow: &str, extra_fields: Value) -> Result<Value, String> {
        let mut body = json!({"deployment_id": self.id, "workflow_id": workflow});
        body.as_object_mut()
            .unwrap()
            .extend(extra_fields.as_object().unwrap().clone());
        call(self.client, "POST", "/api/v3.1/executions", body).await
    }

    /// Runs a workflow until it ends, and returns its status and its error.
    async fn run(&self, workflow: &str, extra_fields: Value) -> (String, String) {
        let started = self.start(workflow, extra_fields).await.unwrap();
        self.wait_for_end(&started).await
    }

    async fn wait_for_end(&self, execution: &Value) -> (String, String) {
        let path = format!("/api/v3.1/executions/{}", execution["id"].as_str().unwrap());
        let poll = || async {
            let current = call(self.client, "GET", &path, Value::Null).await.ok()?;
            let text = |key: &str| current[key].as_str().unwrap_or_default().to_owned();
            let ended = ["terminated", "failed", "cancelled"].contains(&current["status"].as_str()?);
            ended.then(|| (text("status"), text("error")))
        };
        wait_for("the execution to end", TIMEOUT, poll).await
    }

    /// Returns the states of a node's instances.
    async fn states(&self, node: &str) -> Vec<String> {
        let path = format!("/api/v3.1/node-instances?deployment_id={}&node_id={node}", self.id);
        let response = call(self.client, "GET", &path, Value::Null).await.unwrap();
        let items = response["items"].as_array().unwrap().iter();
        items
            .map(|instance| instance["state"].as_str().unwrap().to_owned())
            .collect()
    }
}

fn ok() -> (String, String) {
    ("terminated".into(), String::new())
}

#[tokio::test(flavor = "multi_thread")]
async fn builtin_workflows_change_instances_as_expected() {
    let test = TestCluster::shared().await;
    let client = test.client(1);
    let garden = Deployment::new(&client, "garden", BLUEPRINT.into()).await;

    assert_eq!(garden.run("install", json!({"dry_run": true})).await, ok());
    assert_eq!(
        garden.states("bed").await,
        ["uninitialized"],
        "a dry run cannot make changes"
    );
    assert_eq!(garden.run("install", json!({})).await, ok());
    assert_eq!(garden.states("bed").await, ["started"]);

    let scale = |delta: Value| json!({"parameters": {"scalable_entity_name": "bed", "delta": delta}});
    assert_eq!(garden.run("scale", scale(json!(2))).await, ok());
    assert_eq!(garden.states("bed").await, ["started"; 3]);
    let (status, error) = garden.run("scale", scale(json!(1))).await;
    assert!(
        status == "failed" && error.contains("bed would have 4 instances"),
        "{error}"
    );
    assert_eq!(garden.run("scale", scale(json!(-2))).await, ok());
    assert_eq!(garden.states("bed").await, ["started"]);
    let fence = call(&client, "GET", "/api/v3.1/node-instances?node_id=fence", Value::Null)
        .await
        .unwrap();
    assert_eq!(fence["items"][0]["relationships"].as_array().unwrap().len(), 1);

    assert_eq!(garden.run("check_status", json!({})).await, ok());
    let bed = call(&client, "GET", "/api/v3.1/node-instances?node_id=bed", Value::Null)
        .await
        .unwrap();
    let bed = &bed["items"][0];
    assert_eq!(bed["system_properties"]["status"]["ok"], true, "{bed}");
    let path = format!("/api/v3.1/node-instances/{}", bed["id"].as_str().unwrap());
    let mark_unhealthy = json!({"version": bed["version"], "runtime_properties": {"ill": "yes"}});
    call(&client, "PATCH", &path, mark_unhealthy).await.unwrap();
    let heal = json!({"parameters": {"node_instance_id": bed["id"]}});
    assert_eq!(garden.run("heal", heal).await, ok());
    let events = call(
        &client,
        "GET",
        "/api/v3.1/events?_size=1000&type=cloudify_log",
        Value::Null,
    )
    .await
    .unwrap();
    let deletions = events["items"].as_array().unwrap().iter().filter(|line| {
        line["message"]
            .as_str()
            .unwrap()
            .starts_with("cloudify.interfaces.lifecycle.delete of bed")
    });
    assert_eq!(
        deletions.count(),
        3,
        "two deletions from scaling in, and one from reinstalling the unhealthy instance"
    );

    let later = garden
        .start("uninstall", json!({"scheduled_time": "209901010000+0000"}))
        .await
        .unwrap();
    assert_eq!(later["status"], "scheduled");
    let cancel = format!("/api/v3.1/executions/{}", later["id"].as_str().unwrap());
    let cancelled = call(&client, "POST", &cancel, json!({"action": "cancel"}))
        .await
        .unwrap();
    assert_eq!(cancelled["status"], "cancelled");
    let rejected = garden
        .start("uninstall", json!({"force_status": "terminated"}))
        .await
        .unwrap_err();
    assert!(rejected.contains("does not support force_status here"), "{rejected}");

    let first = garden.start("uninstall", json!({})).await.unwrap();
    let second = garden.start("install", json!({"queue": true})).await.unwrap();
    assert_eq!(
        (garden.wait_for_end(&first).await, garden.wait_for_end(&second).await),
        (ok(), ok())
    );
    assert_eq!(garden.states("bed").await, ["started"]);

    let shed = Deployment::new(&client, "shed", format!("{BLUEPRINT}{HOSTED}")).await;
    let (status, error) = shed.run("install", json!({})).await;
    assert!(
        status == "failed" && error.contains("must run on its host vm_"),
        "{error}"
    );
}
