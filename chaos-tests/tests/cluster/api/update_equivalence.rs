//! Property test: an updated deployment equals a new one from the same blueprint and inputs.

use conclave_chaos_tests::{Api, TestCluster};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use serde_json::{Map, Value, json};

const UPDATES: u32 = 12;

/// Returns a random subset of named values.
fn some_of(random: &mut StdRng, names: &[&str], values: &[Value]) -> Value {
    let mut chosen = Map::new();
    for name in names {
        if random.random_bool(0.6) {
            chosen.insert((*name).to_owned(), values.choose(random).unwrap().clone());
        }
    }
    chosen.into()
}

/// Generates a blueprint. A node's type, container and instance count depend only on its name, because an update keeps
/// them.
fn blueprint(random: &mut StdRng) -> String {
    let values = [
        json!(1),
        json!("text"),
        json!({"nested": [1, 2]}),
        json!({"get_input": "port"}),
    ];
    let operations = values
        .clone()
        .map(|value| json!({"implementation": "op.sh", "inputs": {"value": value}}));
    let mut nodes = Map::new();
    for number in 0..6 {
        if number > 0 && random.random_bool(0.3) {
            continue;
        }
        let mut relationships = Vec::new();
        for target in nodes.keys().skip(1) {
            let count = random.random_range(0..=2);
            // Two relationships to one target must have the same operations.
            let interfaces = json!({"custom": some_of(random, &["ping"], &operations)});
            for kind in ["connected_to", "depends_on"].choose_multiple(random, count) {
                relationships.push(json!({
                    "type": format!("cloudify.relationships.{kind}"), "target": target,
                    "source_interfaces": interfaces,
                }));
            }
        }
        relationships.shuffle(random);
        if number % 2 == 1 {
            relationships.insert(
                0,
                json!({"type": "cloudify.relationships.contained_in", "target": "n0"}),
            );
        }
        let node = json!({
            "type": "thing", "relationships": relationships, "properties": some_of(random, &["a", "b"], &values),
            "interfaces": {"custom": some_of(random, &["dig", "fill"], &operations)},
            "capabilities": {"scalable": {"properties": {"default_instances": if number % 3 == 0 { 2 } else { 1 }}}},
        });
        nodes.insert(format!("n{number}"), node);
    }
    let results = values.clone().map(|value| json!({"value": value}));
    let workflows =
        [1, 2].map(|default| json!({"mapping": "workflow.py", "parameters": {"size": {"default": default}}}));
    let properties = json!({"a": {"default": random.random_range(0..2)}, "b": {"default": ""}});
    let sections = [
        ("description", json!(["old", "new"].choose(random))),
        ("inputs", json!({"port": {"type": "integer"}})),
        (
            "node_types",
            json!({"thing": {"derived_from": "cloudify.nodes.Root", "properties": properties}}),
        ),
        ("node_templates", nodes.into()),
        ("outputs", some_of(random, &["x", "y"], &results)),
        ("capabilities", some_of(random, &["x", "y"], &results)),
        ("workflows", some_of(random, &["v", "w"], &workflows)),
    ];
    sections.map(|(name, section)| format!("{name}: {section}\n")).concat()
}

/// Returns what users can see of a deployment, without IDs and times.
async fn observe(api: &Api, id: &str) -> Vec<Value> {
    let fields = "blueprint_id,description,inputs,outputs,capabilities,groups,scaling_groups,installation_status";
    let mut observed = vec![api.get(&format!("/deployments/{id}?_include={fields}")).await];
    let mut workflows = api.get(&format!("/deployments/{id}")).await["workflows"].take();
    workflows
        .as_array_mut()
        .unwrap()
        .sort_by_key(|workflow| workflow["name"].to_string());
    observed.push(workflows);
    for mut node in api.list(&format!("/nodes?deployment_id={id}&_sort=id")).await {
        let fields = node.as_object_mut().unwrap();
        fields.retain(|name, _| !name.starts_with("deployment_") && name != "created_at");
        for instance in api.instances(id, node["id"].as_str().unwrap()).await {
            let relationships = instance["relationships"].as_array().unwrap().iter();
            let targets: Vec<_> = relationships
                .map(|link| [&link["type"], &link["target_name"]])
                .collect();
            observed.push(json!([instance["node_id"], instance["state"], targets]));
        }
        observed.push(node);
    }
    observed
}

#[tokio::test(flavor = "multi_thread")]
async fn an_updated_deployment_equals_a_new_one() {
    let seed = std::env::var("PROPTEST_RNG_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(rand::random);
    let mut random = StdRng::seed_from_u64(seed);
    let test = TestCluster::shared().await;
    let api = test.api(1);
    for step in 0..=UPDATES {
        let id = format!("v{step}");
        let body = blueprint(&mut random);
        api.upload(&id, &body, &[("op.sh", "#!/bin/sh"), ("workflow.py", "")])
            .await;
        let target = json!({"blueprint_id": id, "inputs": {"port": random.random_range(80..82)}});
        api.send(&format!("PUT /deployments/{id}"), target.clone()).await;
        api.run(&id, "install", json!({})).await;
        if step > 0 {
            let update = api.send("PUT /deployment-updates/v0/update/initiate", target).await;
            api.succeed(&update["execution_id"]).await;
            let updated = observe(&api, "v0").await;
            let new = observe(&api, &id).await;
            for (updated, new) in updated.iter().zip(&new) {
                assert!(updated == new, "seed {seed}, update {step}:\n{updated}\n{new}");
            }
            assert_eq!(updated.len(), new.len(), "seed {seed}, update {step}");
        }
    }
}
