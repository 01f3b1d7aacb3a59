//! The order in which a recursive uninstall removes the descendants (docs/applications/workflows.md).

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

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
}
