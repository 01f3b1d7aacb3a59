//! A node's property is evaluated in the same context as the input of an operation.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::json;

const BLUEPRINT: &str = "
node_types:
  App: {derived_from: cloudify.nodes.Root, properties: {ids: {}}}
node_templates:
  host: {type: App, properties: {ids: {get_attribute: [SELF, node_instance_id]}}}
  peer: {type: cloudify.nodes.Root, relationships: [{type: cloudify.relationships.contained_in, target: host}]}
  app:
    type: App
    properties:
      ids: &ids
        host: {get_attribute: [host, node_instance_id]}
        own: {get_attribute: [SELF, node_instance_id]}
        named: {get_attribute: [app, node_instance_id]}
        peer: {get_attribute: [peer, node_instance_id]}
        of_host: {get_property: [host, ids]}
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
    api.upload("shop", BLUEPRINT, &files).await;
    for (id, runtime_only) in [("early", false), ("late", true)] {
        let body = json!({"blueprint_id": "shop", "runtime_only_evaluation": runtime_only});
        api.send(&format!("PUT /deployments/{id}"), body).await;
        check_scaled_instances(&api, id).await;
    }
}

async fn check_scaled_instances(api: &Api, id: &str) {
    api.run(id, "install", json!({})).await;
    api.run(id, "scale", json!({"scalable_entity_name": "tier"})).await;
    let apps = api.instances(id, "app").await;
    assert_eq!(apps.len(), 2);
    for app in apps {
        let seen = &app["runtime_properties"];
        let relationships = app["relationships"].as_array().unwrap();
        let host = relationships.iter().find(|link| link["target_name"] == "host").unwrap();
        assert_eq!(seen["property"], seen["input"]);
        assert_eq!(seen["property"]["own"], app["id"]);
        assert_eq!(seen["property"]["host"], host["target_id"]);
        assert!(seen["property"]["all"].as_array().unwrap().contains(&app["id"]));
        assert_eq!(seen["property"]["of_host"], host["target_id"]);
        assert_eq!(seen["linked"], host["target_id"]);
    }
}

/// Each node's `name` reads another of its own properties, and its `id` reads its own instance.
const CHAINS: &str = r##"
node_types:
  Named:
    derived_from: cloudify.nodes.Root
    properties:
      own: {}
      name: {default: {get_property: [SELF, own]}}
      id: {default: {get_attribute: [SELF, node_instance_id]}}
node_templates:
  db: {type: Named, properties: {own: first}}
  app:
    type: Named
    properties: {own: second}
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: "#!/bin/sh\nctx instance runtime-properties created \"$seen\""
          executor: central_deployment_agent
          max_retries: 0
          inputs:
            seen:
              concat: [{get_property: [SELF, name]}, ' ', {get_attribute: [db, name]}, ' ', {get_property: [db, id]}]
    relationships:
      - type: cloudify.relationships.connected_to
        target: db
        source_interfaces:
          cloudify.interfaces.relationship_lifecycle:
            establish:
              implementation: "#!/bin/sh\nctx source instance runtime-properties linked \"$seen\""
              executor: central_deployment_agent
              max_retries: 0
              inputs:
                seen:
                  concat: [
                    {get_property: [TARGET, name]}, ' ',
                    {get_attribute: [TARGET, id]}, ' ',
                    {get_property: [TARGET, id]}]
outputs:
  seen:
    value:
      - {get_property: [db, name]}
      - {get_attribute: [app, name]}
      - {get_attributes_list: [db, id]}
      - {get_property: [db, id]}
"##;

#[tokio::test(flavor = "multi_thread")]
async fn self_in_a_property_is_the_owner_of_that_property_for_every_reader() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("chains", CHAINS, &[]).await;
    for (id, runtime_only) in [("early", false), ("late", true)] {
        let body = json!({"blueprint_id": "chains", "runtime_only_evaluation": runtime_only});
        api.send(&format!("PUT /deployments/{id}"), body).await;
        api.run(id, "install", json!({})).await;
        let db = api.instances(id, "db").await.remove(0)["id"].take();
        let seen = api.instances(id, "app").await.remove(0)["runtime_properties"].take();
        let db = db.as_str().unwrap();
        assert_eq!(seen["created"], format!("second first {db}"), "{id}");
        assert_eq!(seen["linked"], format!("first {db} {db}"), "{id}");
        let outputs = api.get(&format!("/deployments/{id}/outputs")).await;
        assert_eq!(outputs["outputs"]["seen"], json!(["first", "second", [db], db]), "{id}");
    }
}
