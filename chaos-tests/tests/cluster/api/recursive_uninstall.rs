//! The order in which a recursive uninstall removes the descendants (docs/applications/workflows.md).

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

use super::component_changes::component;

const PROVIDER: &str = "node_templates: {a: {type: cloudify.nodes.Root}}\ncapabilities: {port: {value: 1}}\n";

/// Creates and installs a deployment, which reads a capability of its provider.
async fn install(api: &Api, id: &str, parent: Option<&str>, provider: Option<&str>) {
    let mut body = PROVIDER.to_owned();
    if let Some(parent) = parent {
        body += &format!("labels: {{csys-obj-parent: {{values: [{parent}]}}}}\n");
    }
    if let Some(provider) = provider {
        body += &format!("outputs: {{port: {{value: {{get_capability: [{provider}, port]}}}}}}\n");
    }
    api.deploy(id, &body, &[]).await;
    api.run(id, "install", json!({})).await;
}

async fn state(api: &Api, deployment: &str) -> Value {
    api.instances(deployment, "a").await[0]["state"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_at_any_depth_are_uninstalled_before_their_providers() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    // Each deployment has a parent and a provider. The providers are an uncle, a cousin and a nephew.
    let tree = [
        ("root", None, None),
        ("a", Some("root"), None),
        ("b", Some("root"), None),
        ("b1", Some("b"), Some("a")),
        ("c", Some("root"), None),
        ("c1", Some("c"), Some("b1")),
        ("d", Some("root"), Some("c1")),
    ];
    for (id, parent, provider) in tree {
        install(&api, id, parent, provider).await;
    }
    install(&api, "outsider", None, Some("b1")).await;

    let recursive = json!({"recursive": true});
    let failed = api.run_failing("root", "uninstall", recursive, "outsider").await;
    for id in ["root", "a", "b", "b1"] {
        assert_eq!(state(&api, id).await, "started", "{id}");
    }

    api.run("outsider", "uninstall", json!({})).await;
    let control = format!("POST /executions/{}", failed["id"].as_str().unwrap());
    api.send(&control, json!({"action": "resume"})).await;
    api.succeed(&failed["id"]).await;
    let uninstalls = "/executions?workflow_id=uninstall&_sort=ended_at";
    let order = Vec::from_iter(
        api.list(uninstalls)
            .await
            .iter()
            .map(|one| one["deployment_id"].clone()),
    );
    assert_eq!(order, ["d", "c1", "c", "outsider", "b1", "b", "a", "root"]);
    for (id, ..) in tree {
        assert_eq!(state(&api, id).await, "deleted", "{id}");
    }

    let delete = "DELETE /deployments/root?recursive=true";
    api.assert_rejected(delete, Value::Null, &["outsider"]).await;
    api.assert_rejected("DELETE /deployments/a", Value::Null, &["b1"]).await;
    api.send("DELETE /deployments/outsider", Value::Null).await;
    api.send(delete, Value::Null).await;
    assert_eq!(api.list("/deployments").await.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_uninstall_cannot_resume_after_a_descendant_was_installed_again() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install(&api, "root", None, None).await;
    install(&api, "reader", Some("root"), Some("root")).await;
    install(&api, "used", Some("root"), None).await;
    install(&api, "outsider", None, Some("used")).await;
    let recursive = json!({"recursive": true});
    let failed = api
        .run_failing("root", "uninstall", recursive.clone(), "outsider")
        .await;
    api.run("outsider", "uninstall", json!({})).await;
    api.run("reader", "install", json!({})).await;

    let control = format!("POST /executions/{}", failed["id"].as_str().unwrap());
    api.assert_rejected(&control, json!({"action": "resume"}), &["Start uninstall again"])
        .await;
    api.run("root", "uninstall", recursive).await;
    assert_eq!(state(&api, "reader").await, "deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_child_of_a_component_outlives_the_nodes_that_depend_on_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("part", PROVIDER, &[]).await;
    let part = component("part", "id: part, external_resource: true", "id: part");
    let delete =
        json!({"implementation": "#!/bin/sh\nexit 1", "executor": "central_deployment_agent", "max_retries": 0});
    let app = json!({
        "type": "cloudify.nodes.Root",
        "relationships": [{"type": "cloudify.relationships.depends_on", "target": "part"}],
        "interfaces": {"cloudify.interfaces.lifecycle": {"delete": delete}},
    });
    api.deploy("root", &format!("node_templates:\n{part}  app: {app}\n"), &[])
        .await;
    api.run("root", "install", json!({})).await;
    install(&api, "grandchild", Some("part"), None).await;

    api.run_failing("root", "uninstall", json!({"recursive": true}), "delete")
        .await;
    assert_eq!(state(&api, "part").await, "started");
    let ignoring = json!({"recursive": true, "ignore_failure": true});
    api.run("root", "uninstall", ignoring).await;
    assert_eq!(state(&api, "grandchild").await, "deleted");
}
