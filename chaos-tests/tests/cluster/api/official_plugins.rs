//! The manager accepts each shape of request that Cloudify's official plugins send from their operations.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_chaos_tests::{TestCluster, pack_plugin};
use serde_json::json;

const APP: &str = "
node_templates:
  vm: {type: cloudify.nodes.Root}
  caller:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.depends_on, target: vm}]
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: plugin_requests.py, executor: central_deployment_agent, max_retries: 0}
";
const WEB: &str = "
inputs: {port: {type: integer}}
node_templates: {web: {type: cloudify.nodes.Root}}
outputs: {port: {value: {get_input: port}}}
capabilities: {port: {value: {get_input: port}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn every_request_of_the_official_plugins_is_accepted() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let (wagon, plugin_yaml) = pack_plugin(&test.dir().join("plugin"), "1.0.0");
    let wagon = STANDARD.encode(std::fs::read(wagon).unwrap());
    let plugin_yaml = std::fs::read_to_string(plugin_yaml).unwrap();
    let files = [
        (
            "plugin_requests.py",
            include_str!("../../../clients/plugin_requests.py"),
        ),
        ("wagon.base64", &wagon),
        ("plugin.txt", &plugin_yaml),
    ];
    api.upload("web", WEB, &[]).await;
    api.deploy("app", APP, &files).await;
    api.run("app", "install", json!({})).await;
    let scheduled = api.column("/executions?status=scheduled", "scheduled_for").await;
    assert_eq!(scheduled, ["2099-01-04T02:35:00.000Z"]);
}
