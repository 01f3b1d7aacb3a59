//! A node's property is evaluated in the same context as the input of an operation.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

const BLUEPRINT: &str = "
node_types:
  App: {derived_from: cloudify.nodes.Root, properties: {ids: {}}}
node_templates:
  host: {type: cloudify.nodes.Root}
  peer: {type: cloudify.nodes.Root, relationships: [{type: cloudify.relationships.contained_in, target: host}]}
  app:
    type: App
    properties:
      ids: &ids
        host: {get_attribute: [host, node_instance_id]}
        own: {get_attribute: [SELF, node_instance_id]}
        named: {get_attribute: [app, node_instance_id]}
        peer: {get_attribute: [peer, node_instance_id]}
        all: {get_attributes_list: [SELF, node_instance_id]}
    relationships:
      - {type: cloudify.relationships.contained_in, target: host}
      - type: cloudify.relationships.connected_to
        target: peer
        source_interfaces:
          cloudify.interfaces.relationship_lifecycle:
            establish: {implementation: establish.sh, executor: central_deployment_agent, max_retries: 0}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.py, executor: central_deployment_agent, max_retries: 0, inputs: {ids: *ids}}
groups: {tier: {members: [host]}}
policies: {scale: {type: cloudify.policies.scaling, targets: [tier], properties: {default_instances: 1}}}
";

const CREATE: &str = "
from cloudify import ctx
from cloudify.state import ctx_parameters
ctx.instance.runtime_properties.update({'property': ctx.node.properties['ids'], 'input': ctx_parameters['ids']})
";

const ESTABLISH: &str = r#"#!/bin/bash -e
ctx source instance runtime-properties linked "$(ctx source node properties ids.host)"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn properties_resolve_scaled_instances_like_inputs() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let files = [("create.py", CREATE), ("establish.sh", ESTABLISH)];
    api.deploy("shop", BLUEPRINT, &files).await;
    api.run("shop", "install", json!({})).await;
    api.run("shop", "scale", json!({"scalable_entity_name": "tier"})).await;
    let apps = api.instances("shop", "app").await;
    assert_eq!(apps.len(), 2);
    for app in apps {
        let seen = &app["runtime_properties"];
        let relationships = app["relationships"].as_array().unwrap();
        let host = relationships.iter().find(|link| link["target_name"] == "host").unwrap();
        assert_eq!(seen["property"], seen["input"]);
        assert_eq!(seen["property"]["own"], app["id"]);
        assert_eq!(seen["property"]["host"], host["target_id"]);
        assert!(seen["property"]["all"].as_array().unwrap().contains(&app["id"]));
        assert_eq!(seen["linked"], host["target_id"]);
    }
}
