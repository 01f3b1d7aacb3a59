//! Inputs, parameters and functions that name other resources.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

const OTHER: &str = "
node_types: {base: {derived_from: cloudify.nodes.Root}, special: {derived_from: base}}
node_templates: {db2: {type: special}}
capabilities: {network: {value: {cidr: 10.0.0.0/8}}}
";

/// A type with its constraints, a value that meets them, and one that does not.
fn cases() -> [(&'static str, Value, &'static str, &'static str); 9] {
    [
        ("blueprint_id", json!([]), "other", "nowhere"),
        (
            "deployment_id",
            json!([{"name_pattern": {"starts_with": "ot"}}]),
            "other",
            "plain",
        ),
        (
            "deployment_id",
            json!([{"labels": [{"env": "prod"}]}]),
            "other",
            "plain",
        ),
        ("deployment_id", json!([{"filter_id": "production"}]), "other", "plain"),
        ("blueprint_id", json!([{"tenants": ["second"]}]), "foreign", "other"),
        ("secret_key", json!([]), "token", "nowhere"),
        (
            "node_id",
            json!([{"deployment_id": "other"}, {"name_pattern": {"ends_with": 2}}]),
            "db2",
            "web2",
        ),
        (
            "node_type",
            json!([{"deployment_id": "other"}, {"valid_values": ["base"]}]),
            "special",
            "nowhere",
        ),
        (
            "operation_name",
            json!([{"deployment_id": "other"}]),
            "cloudify.interfaces.lifecycle.create",
            "nowhere",
        ),
    ]
}

/// Creates the resources that [`cases`] name.
async fn create_referenced_resources(test: &TestCluster) {
    let api = test.api(1);
    api.deploy("other", OTHER, &[]).await;
    api.send("PATCH /deployments/other", json!({"labels": [{"env": "prod"}]}))
        .await;
    api.send("PUT /deployments/plain", json!({"blueprint_id": "other"}))
        .await;
    api.send("PUT /secrets/token", json!({"value": "x"})).await;
    let rule = json!({"key": "env", "values": ["prod"], "operator": "any_of", "type": "label"});
    api.send("PUT /filters/deployments/production", json!({"filter_rules": [rule]}))
        .await;

    api.send("POST /tenants/second", json!({})).await;
    let second = Api(test.client(1).in_tenant("second"));
    second.upload("foreign", OTHER, &[]).await;
    second
        .send(
            "PATCH /blueprints/foreign/set-visibility",
            json!({"visibility": "global"}),
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inputs_and_parameters_of_object_types_are_looked_up() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    create_referenced_resources(&test).await;
    for (kind, constraints, valid, invalid) in cases() {
        let first_operator = constraints[0]
            .as_object()
            .and_then(|constraint| constraint.keys().next());
        let id = match first_operator {
            Some(operator) => format!("{kind}-{operator}"),
            None => kind.to_owned(),
        };
        let schema = json!({"x": {"type": kind, "constraints": constraints}});
        let workflow = json!({"mapping": "default_workflows.cloudify.plugins.workflows.install", "parameters": schema});
        let body = format!(
            "inputs: {schema}\nworkflows: {{w: {workflow}}}\nnode_templates: {{a: {{type: cloudify.nodes.Root}}}}"
        );
        api.upload(&id, &body, &[]).await;
        let create = format!("PUT /deployments/{id}");
        let inputs = |value| json!({"blueprint_id": id, "inputs": {"x": value}});
        api.assert_rejected(&create, inputs(invalid), &["400", invalid, "'x'"])
            .await;
        api.send(&create, inputs(valid)).await;
        let start = json!({"deployment_id": id, "workflow_id": "w", "parameters": {"x": invalid}});
        api.assert_rejected("POST /executions", start, &["400", invalid, "'x'"])
            .await;
        api.run(&id, "w", json!({"x": valid})).await;
    }

    // The store reports a missing view as an outage, so only the lookup finds the database unavailable.
    test.database(1)
        .run("ALTER VIEW api_secrets RENAME TO hidden")
        .await
        .unwrap();
    let start = json!({"deployment_id": "secret_key", "workflow_id": "w", "parameters": {"x": "token"}});
    api.assert_rejected("POST /executions", start, &["503", "failed to look up a secret_key"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inputs_are_looked_up_in_their_own_blueprint() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let inputs = "inputs:
  kind: {type: node_type, constraints: [{valid_values: [base, unused]}]}
  operation: {type: operation_name, constraints: [{name_pattern: {starts_with: cloudify}}]}";
    api.upload("own", &format!("{inputs}{OTHER}"), &[]).await;
    let body = |kind, operation| json!({"blueprint_id": "own", "inputs": {"kind": kind, "operation": operation}});
    let create = "cloudify.interfaces.lifecycle.create";
    api.assert_rejected("PUT /deployments/d", body("unused", create), &["'kind'"])
        .await;
    api.assert_rejected("PUT /deployments/d", body("base", "cloudify.nothing"), &["'operation'"])
        .await;
    api.send("PUT /deployments/d", body("special", create)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_needs_a_parent_with_the_capabilities_that_it_reads() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("other", OTHER, &[]).await;
    let reading = |key| {
        format!("node_templates: {{}}\noutputs: {{o: {{value: {{get_environment_capability: [network, {key}]}}}}}}")
    };
    let child_of = |blueprint| json!({"blueprint_id": blueprint, "labels": [{"csys-obj-parent": "other"}]});
    let uploaded = api.upload("cidr", &reading("cidr"), &[]).await;
    assert_eq!(
        uploaded["requirements"]["parent_capabilities"],
        json!([["network", "cidr"]])
    );
    api.upload("gateway", &reading("gateway"), &[]).await;
    api.assert_rejected(
        "PUT /deployments/d",
        json!({"blueprint_id": "cidr"}),
        &["csys-obj-parent"],
    )
    .await;
    api.assert_rejected("PUT /deployments/d", child_of("gateway"), &["gateway", "other"])
        .await;
    api.send("PUT /deployments/d", child_of("cidr")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn self_in_the_properties_of_a_node_is_its_only_instance() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let body = "
node_types: {t: {derived_from: cloudify.nodes.Root, properties: {port: {}, copy: {}}}}
node_templates: {a: {type: t, properties: {port: 80, copy: {get_attribute: [SELF, port]}}}}";
    api.deploy("d", body, &[]).await;
    assert_eq!(
        api.list("/nodes?_evaluate_functions=true").await[0]["properties"]["copy"],
        80
    );
}
