//! A dry run changes no deployment (docs/applications/workflows.md#previews).

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

const SERVERS: &str = r##"
node_templates:
  server:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: 2}}}
    interfaces:
      cloudify.interfaces.lifecycle:
        delete: {implementation: "#!/bin/sh\nexit 1", executor: central_deployment_agent, max_retries: 0}
"##;

async fn stored_state(api: &Api) -> [Vec<Value>; 3] {
    [
        api.list("/node-instances?_sort=id").await,
        api.list("/nodes?_sort=deployment_id").await,
        api.list("/deployment-modifications").await,
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_describes_scalings_and_recursive_uninstalls_and_changes_nothing() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("root", SERVERS, &[]).await;
    let child = json!({"blueprint_id": "root", "labels": [{"csys-obj-parent": "root"}]});
    api.send("PUT /deployments/child", child).await;
    for id in ["root", "child"] {
        api.run(id, "install", json!({})).await;
    }
    let check = async |workflow: &str, parameters: Value, expected: &str| {
        let before = stored_state(&api).await;
        let body = json!({"deployment_id": "root", "workflow_id": workflow, "parameters": parameters, "dry_run": true});
        let started = api.send("POST /executions", body).await;
        let log = api.log(&api.succeed(&started["id"]).await).await;
        assert!(log.contains(expected), "{workflow} {parameters}: {log}");
        assert_eq!(stored_state(&api).await, before, "{workflow} {parameters}");
    };
    let scaling = |delta: i32| json!({"scalable_entity_name": "server", "delta": delta});
    check(
        "uninstall",
        json!({"recursive": true}),
        "would also uninstall 1 descendant",
    )
    .await;
    check("scale", scaling(-1), "Deleting node instance").await;
    check("scale", scaling(3), "would install 3 new instances of server").await;

    let unfinished = json!({"deployment_id": "root", "nodes": {"server": {"instances": 3}}});
    api.send("POST /deployment-modifications", unfinished).await;
    let abort = json!({"scalable_entity_name": "server", "delta": 0, "abort_started": true});
    check("scale", abort, "succeeded").await;
}
