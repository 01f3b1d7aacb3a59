//! Updates that change a few instances at a time (docs/applications/deployment-updates.md#a-few-instances-at-a-time).

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

/// Four instances of a scaling group, each with a server and a sidecar.
const BLUEPRINT: &str = "
inputs: {release: {default: first}}
node_templates:
  server:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        update: &run
          executor: central_deployment_agent
          implementation: run.sh
          max_retries: 0
          inputs: {release: {get_input: release}}
      cloudify.interfaces.validation: {check_status: *run}
  sidecar:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {update: *run}}
groups: {pair: {members: [server, sidecar]}}
policies:
  size: {type: cloudify.policies.scaling, targets: [pair], properties: {default_instances: 4}}
";
/// The release `bad-update` fails its update operation, and `bad-check_status` its status check.
const RUN: &str = r#"#!/bin/sh
name=$(ctx operation name)
if [ "$release" = "bad-${name##*.}" ]; then echo "$release does not work" >&2; exit 1; fi
[ "${name##*.}" != update ] || ctx logger info "applied: $release $(ctx instance id)"
"#;

async fn update(api: &Api, release: &str) -> Value {
    let body = json!({"inputs": {"release": release}});
    let started = api.send("POST /deployment-updates/app/update/initiate", body).await;
    api.finish(&started["execution_id"]).await
}

/// Returns the scaling group instance of each instance that has applied a release, in the order of the log.
async fn groups_with(api: &Api, execution: &Value, release: &str) -> Vec<String> {
    let instances = api.list("/node-instances?deployment_id=app").await;
    let log = api.log(execution).await;
    let mut groups = Vec::new();
    for (_, id) in log
        .lines()
        .filter_map(|line| line.split_once(&format!("applied: {release} ")))
    {
        let instance = instances.iter().find(|instance| instance["id"] == id).unwrap();
        groups.push(instance["scaling_groups"][0]["id"].to_string());
    }
    groups
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_release_stops_at_the_first_batch_and_a_good_one_reaches_all() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("app", BLUEPRINT, &[("run.sh", RUN)]).await;
    api.run("app", "install", json!({})).await;

    let execution = update(&api, "bad-check_status").await;
    let error = execution["error"].as_str().unwrap();
    assert!(error.contains("did not pass their status check"), "{error}");
    assert!(error.contains("bad-check_status does not work"), "{error}");
    let reached = groups_with(&api, &execution, "bad-check_status").await;
    assert!(reached.len() == 2 && reached[0] == reached[1], "{reached:?}");
    assert_eq!(groups_with(&api, &execution, "first").await, reached);
    for server in api.instances("app", "server").await {
        assert_ne!(server["system_properties"]["status"]["ok"], false, "{server}");
    }

    let labels = json!({"labels": [{"csys-update-batch": "50%"}]});
    api.send("PATCH /deployments/app", labels).await;
    let execution = update(&api, "bad-update").await;
    let error = execution["error"].as_str().unwrap();
    assert!(error.contains("bad-update does not work"), "{error}");
    assert_eq!(groups_with(&api, &execution, "first").await.len(), 4);

    let execution = update(&api, "second").await;
    assert_eq!(execution["status"], "terminated", "{execution}");
    assert_eq!(groups_with(&api, &execution, "second").await.len(), 8);
}
