//! Races requests that store a reference against the deletion of its target (docs/development/references.md). The
//! store's tests force the overlap for each kind of reference. These cover the time that a request takes before that.

use std::time::Duration;

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::{Value, json};

const ONE_NODE: &str = "node_templates: {app: {type: cloudify.nodes.Root}}";
/// The deletion starts this much later than the reference, so that it meets different stages of that request.
const DELAYS_MS: [u64; 4] = [0, 10, 30, 90];

async fn race(api: &Api, reference: impl Future<Output = Result<Value, String>>, target: &str, delay_ms: u64) {
    let deletion = async {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        api.try_send(&format!("DELETE {target}"), json!({})).await
    };
    let (referred, deleted) = tokio::join!(reference, deletion);
    assert_ne!(referred.is_ok(), deleted.is_ok(), "{target}: {referred:?}, {deleted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn either_an_import_or_the_deletion_of_its_target_succeeds() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let cfy = Cfy::admin(&test, "cfy", 1);
    let importing = |import: &str, node_type: &str| {
        format!("imports: [cloudify/types/types.yaml, '{import}']\nnode_templates: {{own: {{type: {node_type}}}}}")
    };
    for delay in DELAYS_MS {
        let library = format!("library-{delay}");
        api.upload(&library, ONE_NODE, &[]).await;
        let importer = importing(&format!("blueprint:{library}"), "cloudify.nodes.Root");
        let id = format!("of-{library}");
        race(
            &api,
            api.try_upload(&id, &importer, &[]),
            &format!("/blueprints/{library}"),
            delay,
        )
        .await;

        if api.list("/plugins").await.is_empty() {
            cfy.upload_plugin(&test.dir().join(format!("plugin-{delay}")));
        }
        let plugin = format!("/plugins/{}", api.column("/plugins", "id").await[0]);
        let importer = importing("plugin:conclave-test-plugin", "conclave.nodes.Test");
        let id = format!("of-plugin-{delay}");
        race(&api, api.try_upload(&id, &importer, &[]), &plugin, delay).await;
        if api.column("/blueprints", "id").await.contains(&id) {
            api.send(&format!("DELETE /blueprints/{id}"), Value::Null).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn either_a_child_or_the_deletion_of_its_parent_succeeds() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    for delay in DELAYS_MS {
        let parent = format!("parent-{delay}");
        api.deploy(&parent, ONE_NODE, &[]).await;
        let child = json!({"blueprint_id": parent, "labels": [{"csys-obj-parent": parent}]});
        let create = format!("PUT /deployments/child-{delay}");
        race(
            &api,
            api.try_send(&create, child),
            &format!("/deployments/{parent}"),
            delay,
        )
        .await;
    }
}
