//! Operations of every kind: all failure modes, all side effects, and cancelling and resuming. The tests
//! inspect the results with the unmodified `cfy`.

mod cancel_resume;
mod effects;
mod errors;
mod hello;
mod script_formats;

use conclave_chaos_tests::{Cfy, TestCluster, call, package_dir};
use conclave_localcluster::RestClient;
use serde_json::Value;

async fn items(client: &RestClient, path: &str) -> Vec<Value> {
    let response = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
        .await
        .unwrap();
    response["items"].as_array().unwrap().clone()
}

async fn instances(client: &RestClient, deployment: &str) -> Vec<Value> {
    items(client, &format!("node-instances?deployment_id={deployment}")).await
}

fn deploy(cfy: &Cfy, name: &str, inputs: &[&str]) {
    let blueprint = package_dir().join(format!("blueprints/kinds/{name}.yaml"));
    cfy.assert_output(
        &["blueprints", "upload", "-b", name, blueprint.to_str().unwrap()],
        &["uploaded"],
    );
    cfy.assert_output(
        &[&["deployments", "create", name, "-b", name], inputs].concat(),
        &["created"],
    );
}

/// Uploads the test plugin, and returns the administrator's command line.
fn cfy_with_plugin(test: &TestCluster) -> Cfy {
    let cfy = Cfy::admin(test, "user1", 1);
    cfy.upload_plugin(&test.dir().join("plugin"));
    cfy
}
