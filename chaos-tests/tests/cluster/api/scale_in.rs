//! Choosing the instances of a scaling group that a scale-in removes.

use conclave_chaos_tests::TestCluster;
use serde_json::{Value, json};

const BLUEPRINT: &str = "
node_templates: {web: {type: cloudify.nodes.Root}, disk: {type: cloudify.nodes.Root}}
groups: {disks: {members: [disk]}, pair: {members: [web, disks]}}
policies:
  disks: {type: cloudify.policies.scaling, targets: [disks]}
  pairs: {type: cloudify.policies.scaling, targets: [pair], properties: {default_instances: 8}}
";

fn pair_of(instance: &Value) -> Value {
    let mut groups = instance["scaling_groups"].as_array().unwrap().iter();
    groups.find(|group| group["name"] == "pair").unwrap()["id"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_instance_is_named_by_its_id_or_by_any_member() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("d", BLUEPRINT, &[]).await;
    api.run("d", "install", json!({})).await;
    for (node, uses_group_id) in [("web", true), ("web", false), ("disk", false)] {
        for (parameter, must_remain) in [("include_instances", false), ("exclude_instances", true)] {
            let before = api.instances("d", node).await;
            // By default, the newest instance would be removed.
            let chosen = &before[if must_remain { before.len() - 1 } else { 0 }];
            let id = if uses_group_id {
                pair_of(chosen)
            } else {
                chosen["id"].clone()
            };
            api.run(
                "d",
                "scale",
                json!({"scalable_entity_name": "pair", "delta": -1, parameter: [id]}),
            )
            .await;
            let after = api.instances("d", node).await;
            assert_eq!(after.len(), before.len() - 1);
            let remains = after.iter().any(|instance| instance["id"] == chosen["id"]);
            assert_eq!(remains, must_remain, "{parameter}: {id}");
        }
    }
    let web = api.instances("d", "web").await.remove(0);
    let contradiction = json!({
        "scalable_entity_name": "pair", "delta": -1,
        "include_instances": [pair_of(&web)], "exclude_instances": [web["id"]],
    });
    api.run_failing("d", "scale", contradiction, "both excluded and included")
        .await;
}
