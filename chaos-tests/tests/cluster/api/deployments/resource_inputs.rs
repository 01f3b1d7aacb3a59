//! Inputs that refer to other resources, and the results of status and drift checks.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs:
  blueprint: {type: blueprint_id, constraints: [name_pattern: {starts_with: plo}]}
  deployment: {type: deployment_id}
  secret: {type: secret_key}
  node: {type: node_id, constraints: [deployment_id: plot-1]}
  kind: {type: node_type, constraints: [deployment_id: plot-1]}
  step: {type: operation_name, constraints: [deployment_id: plot-1]}
  soil: {type: capability_value, constraints: [deployment_id: plot-1, name_pattern: {equals_to: soil}]}
node_templates:
  sound: {type: cloudify.nodes.Root}
  fence:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        check_drift: {implementation: leans.sh, executor: central_deployment_agent}
      cloudify.interfaces.validation:
        check_status: {implementation: fails.sh, executor: central_deployment_agent}
";

async fn get(client: &RestClient, path: &str) -> Value {
    call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
        .await
        .unwrap()
}

async fn run(client: &RestClient, workflow: &str, parameters: Value) -> Value {
    let start = json!({"deployment_id": "fence", "workflow_id": workflow, "parameters": parameters});
    let started = call(client, "POST", "/api/v3.1/executions", start).await.unwrap();
    let path = format!("executions/{}", started["id"].as_str().unwrap());
    let ended = || async { Some(get(client, &path).await).filter(|execution| execution["ended_at"].is_string()) };
    wait_for(workflow, Duration::from_secs(60), ended).await
}

/// Checks that inputs must refer to existing resources, and that drifted and unavailable instances are counted.
#[tokio::test(flavor = "multi_thread")]
async fn resource_inputs_are_looked_up_and_check_results_are_counted() {
    let test = TestCluster::shared().await;
    super::install_plot(&test).await;
    let client = &test.client(1);
    let files = [
        ("blueprint.yaml", BLUEPRINT),
        ("leans.sh", "#!/bin/sh\nctx returns leans"),
        ("fails.sh", "#!/bin/sh\nexit 1"),
    ];
    upload(
        client,
        "fence",
        &BTreeMap::from(files.map(|(name, text)| (name, text.to_owned()))),
    )
    .await
    .unwrap();
    let inputs = json!({
        "blueprint": "plot",
        "deployment": "plot-1",
        "secret": "gate_code",
        "node": "plot",
        "kind": "cloudify.nodes.Root",
        "step": "cloudify.interfaces.lifecycle.start",
        "soil": {"kinds": ["clay", "sand"]},
    });
    let create = |inputs| {
        call(
            client,
            "PUT",
            "/api/v3.1/deployments/fence",
            json!({"blueprint_id": "fence", "inputs": inputs}),
        )
    };
    for name in inputs.as_object().unwrap().keys() {
        let mut wrong = inputs.clone();
        wrong[name] = "fence".into();
        let rejected = create(wrong).await.unwrap_err();
        assert!(rejected.contains("no such resource exists"), "{name}: {rejected}");
    }
    create(inputs).await.unwrap();
    run(client, "install", json!({})).await;
    let scaled = run(client, "scale", json!({"scalable_entity_name": "fence"})).await;
    assert_eq!(scaled["status"], "terminated", "{scaled}");

    let counts = |item: &Value| [item["drifted_instances"].clone(), item["unavailable_instances"].clone()];
    run(client, "check_drift", json!({})).await;
    assert_eq!(counts(&get(client, "deployments/fence").await), [2, 0]);
    run(client, "check_status", json!({})).await;
    let nodes = get(client, "nodes?deployment_id=fence&_sort=id").await;
    assert_eq!(
        [counts(&nodes["items"][0]), counts(&nodes["items"][1])],
        [[2, 2], [0, 0]]
    );
    for instance in get(client, "node-instances?deployment_id=fence").await["items"]
        .as_array()
        .unwrap()
    {
        let is_healthy = instance["node_id"] == "sound";
        assert!(
            instance["is_status_check_ok"] == is_healthy && instance["has_configuration_drift"] == !is_healthy,
            "{instance}"
        );
    }
    check_conflict_names_the_open_modification(client).await;
}

async fn check_conflict_names_the_open_modification(client: &RestClient) {
    let path = "/api/v3.1/deployment-modifications";
    let modify = || {
        call(
            client,
            "POST",
            path,
            json!({"deployment_id": "fence", "nodes": {"fence": {"instances": 3}}}),
        )
    };
    let first = modify().await.unwrap();
    let id = first["id"].as_str().unwrap();
    let rejected = modify().await.unwrap_err();
    assert!(rejected.contains(id), "{rejected}");
    call(client, "POST", &format!("{path}/{id}/rollback"), Value::Null)
        .await
        .unwrap();
}
