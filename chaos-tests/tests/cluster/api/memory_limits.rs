//! A small request that would expand beyond a memory limit is refused with an error that names the limit.
//!
//! | Place that expands a tenant's input | Test |
//! | --- | --- |
//! | Functions, outputs, instances, relationships, scaling, graphs, lists of instances, display names | Regular |
//! | Uploaded plans, inherited operations, lists of plans, secret schemas | Extended |
//! | Updates, their components, deployment groups, execution groups, cascading workflows | Extended |
//! | YAML in the console, policies, patterns, masks, the metrics database's alias | Unit tests of their crates |

use conclave_chaos_tests::TestCluster;
use serde_json::{Map, Value, json};

const LIMIT: &str = "exceed the memory limit of";

/// Returns a call whose result is a list of `factor` squared items.
fn long_list(factor: usize) -> Value {
    json!({"string_split": [{"string_replace": [",".repeat(factor), ",", ",".repeat(factor)]}, ","]})
}

/// Returns a value that counts as 6 MiB. Mappings are the largest values for their number.
fn large_value() -> Value {
    json!(vec![json!({"a": {"a": {"a": 1}}}); 5000])
}

/// Returns a blueprint with `count` node templates of one type.
fn templates_of(mut node_type: Value, count: usize) -> String {
    node_type["derived_from"] = "cloudify.nodes.Root".into();
    let templates: Value = (0..count)
        .map(|number| (format!("n{number}"), json!({"type": "own"})))
        .collect();
    format!("node_types: {{own: {node_type}}}\nnode_templates: {templates}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_expansion_of_a_request_has_a_memory_limit() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let large = large_value();
    let input = json!({"get_input": "large"});
    let outputs: Map<_, _> = (0..3)
        .map(|number| (format!("o{number}"), json!({"value": vec![&input; 8]})))
        .collect();
    let blueprint = format!(
        "
inputs: {{large: {{default: 0}}, count: {{default: 1}}}}
outputs: {}
node_templates:
  a:
    type: cloudify.nodes.Root
    capabilities: &scaled {{scalable: {{properties: {{default_instances: {{get_input: count}}}}}}}}
  b:
    type: cloudify.nodes.Root
    capabilities: *scaled
    relationships: [{{type: cloudify.relationships.connected_to, target: a}}]
",
        Value::from(outputs)
    );
    api.upload("app", &blueprint, &[]).await;
    let deployment = |inputs: Value| json!({"blueprint_id": "app", "inputs": inputs});
    for inputs in [
        json!({"count": 400_000}),
        json!({"count": 2000}),
        json!({"large": [large, large]}),
    ] {
        api.assert_rejected("PUT /deployments/refused", deployment(inputs), &[LIMIT])
            .await;
    }

    api.send("PUT /deployments/app", deployment(json!({"count": 40}))).await;
    let scale = json!({"deployment_id": "app", "nodes": {"a": {"instances": 900_000}}});
    api.assert_rejected("POST /deployment-modifications", scale, &[LIMIT])
        .await;
    let request = json!({"deployment_id": "app", "payload": {"list": long_list(2000)}});
    api.assert_rejected("POST /evaluate/functions", request, &[LIMIT]).await;
    let parameters =
        json!({"operation": "cloudify.interfaces.lifecycle.start", "operation_kwargs": {"a": [large, large]}});
    api.run_failing("app", "execute_operation", parameters, LIMIT).await;

    // Each of these properties is within the limit, but the page is not.
    for (number, instance) in api.instances("app", "a").await.iter().take(3).enumerate() {
        let id = instance["id"].as_str().unwrap();
        let own = json!({"get_attribute": ["SELF", "large"]});
        let patch =
            json!({"version": instance["version"], "runtime_properties": {"large": large, "copies": vec![own; 8]}});
        api.send(&format!("PATCH /node-instances/{id}"), patch).await;
        if number == 0 {
            api.get("/node-instances?_evaluate_functions=true").await;
        }
    }
    api.assert_rejected("GET /node-instances?_evaluate_functions=true", Value::Null, &[LIMIT])
        .await;

    let member = json!({"display_name": "{site_name}".repeat(1000), "site_name": "s".repeat(1000)});
    let group = json!({"blueprint_id": "app", "new_deployments": [member]});
    api.assert_rejected("PUT /deployment-groups/group", group, &["limit of 2048 bytes"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`"]
async fn uploads_lists_of_plans_and_secret_schemas_have_memory_limits() {
    // A manager in the test's process would validate the schema without the limits of a child process.
    let test = TestCluster::minimal(1).await;
    let api = test.api(1);
    let with_property = json!({"properties": {"large": {"default": large_value()}}});
    let operation = json!({
        "implementation": "script.run",
        "executor": "central_deployment_agent",
        "inputs": {"large": {"default": "x".repeat(100_000)}},
    });
    let with_input = json!({"interfaces": {"own": {"run": operation}}});
    let no_ops: Value = (0..1000).map(|number| (format!("o{number}"), json!({}))).collect();
    let with_no_ops = json!({"interfaces": {"own": no_ops}});
    for (id, blueprint) in [
        ("property", templates_of(with_property, 50)),
        ("input", templates_of(with_input, 2000)),
        ("no-ops", templates_of(with_no_ops.clone(), 2000)),
    ] {
        let error = api.try_upload(id, &blueprint, &[]).await.map(drop).unwrap_err();
        assert!(error.contains(LIMIT), "{id}: {error}");
    }

    api.upload("listed?_include=id", &templates_of(with_no_ops, 150), &[])
        .await;
    api.assert_rejected("GET /blueprints?_include=id,plan", Value::Null, &[LIMIT])
        .await;

    // Each level doubles the number of alternatives.
    let mut levels = json!({"level40": {"type": "integer"}});
    for level in 0..40 {
        let next = json!({"$ref": format!("#/$defs/level{}", level + 1)});
        levels[format!("level{level}")] = json!({"anyOf": [next, next]});
    }
    let secret = json!({"value": "text", "schema": {"$defs": levels, "$ref": "#/$defs/level0"}});
    api.assert_rejected(
        "PUT /secrets/nested",
        secret,
        &["Invalid secret JSON schema", "more than"],
    )
    .await;
}

const COPIES: &str = "
inputs: {value: {default: 0}}
dsl_definitions:
  five: &five [&one {get_input: value}, *one, *one, *one, *one]
outputs: {copies: {value: [*five, *five, *five]}}
";
const COMPONENTS: &str = "
inputs: {count: {default: 1}, value: {default: 0}}
node_templates:
  part:
    type: cloudify.nodes.Component
    capabilities: {scalable: {properties: {default_instances: {get_input: count}}}}
    properties:
      resource_config:
        blueprint: {id: copies, external_resource: true}
        deployment: {inputs: {value: {get_input: value}}}
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`"]
async fn updates_groups_and_cascading_workflows_have_memory_limits() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let larger = json!(vec![large_value(); 4]);
    let workflow = "workflows: {cascade: {mapping: run.py, is_cascading: true, parameters: {value: {}}}}";
    let files = [("run.py", "pass")];
    api.deploy("copies", &format!("{COPIES}{workflow}"), &files).await;
    let update = json!({"inputs": {"value": larger}});
    api.assert_rejected("POST /deployment-updates/copies/update/initiate", update, &[LIMIT])
        .await;

    let mut group = json!({"blueprint_id": "copies", "new_deployments": vec![json!({}); 12]});
    api.send("PUT /deployment-groups/small", group.clone()).await;
    group["default_inputs"] = json!({"value": larger});
    api.assert_rejected("PUT /deployment-groups/large", group, &[LIMIT])
        .await;
    let parameters = json!({"value": larger});
    let start = json!({"deployment_group_id": "small", "workflow_id": "cascade", "default_parameters": parameters});
    api.assert_rejected("POST /execution-groups", start, &[LIMIT]).await;

    api.upload("parent", &format!("{COMPONENTS}{workflow}"), &files).await;
    api.send(
        "PUT /deployments/parent",
        json!({"blueprint_id": "parent", "inputs": {"count": 12}}),
    )
    .await;
    api.run("parent", "install", json!({})).await;
    let start = json!({"deployment_id": "parent", "workflow_id": "cascade", "parameters": parameters});
    api.assert_rejected("POST /executions", start, &[LIMIT]).await;
    // The new plan has one instance, but the deployment keeps its twelve.
    let update = json!({"inputs": {"count": 1, "value": [larger, larger]}});
    let expected = ["the components of the update", LIMIT];
    api.assert_rejected("POST /deployment-updates/parent/update/initiate", update, &expected)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`"]
async fn a_deployment_with_ten_thousand_nodes_can_be_updated() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.upload("old?_include=id", &templates_of(json!({}), 10_000), &[])
        .await;
    api.upload("new?_include=id", &templates_of(json!({}), 10_001), &[])
        .await;
    api.send("PUT /deployments/large", json!({"blueprint_id": "old"})).await;
    let request = json!({"blueprint_id": "new"});
    let update = api
        .send("POST /deployment-updates/large/update/initiate", request)
        .await;
    assert_eq!(update["steps"].as_array().unwrap().len(), 1);
    api.succeed(&update["execution_id"]).await;
    let added = api.list("/nodes?id=n10000").await.remove(0);
    assert_eq!(
        added["operations"]["cloudify.interfaces.lifecycle.create"]["operation"],
        ""
    );
}
