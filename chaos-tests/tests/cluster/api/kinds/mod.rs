//! Operations of every kind, on one cluster: they end in every way that there is, leave all that they can, and are cancelled and resumed. What
//! comes of it is looked at through the unmodified command line.

mod effects;
mod errors;
mod hello;
mod steered;

use conclave_chaos_tests::{Cfy, TestCluster, call, package_dir};
use conclave_localcluster::RestClient;
use serde_json::Value;

async fn items(client: &RestClient, path: &str) -> Vec<Value> {
    let found = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
        .await
        .unwrap();
    found["items"].as_array().unwrap().clone()
}

async fn instances(client: &RestClient, deployment: &str) -> Vec<Value> {
    items(client, &format!("node-instances?deployment_id={deployment}")).await
}

fn deploy(cfy: &Cfy, name: &str, inputs: &[&str]) {
    let blueprint = package_dir().join(format!("blueprints/kinds/{name}.yaml"));
    cfy.shows(
        &["blueprints", "upload", "-b", name, blueprint.to_str().unwrap()],
        &["uploaded"],
    );
    cfy.shows(
        &[&["deployments", "create", name, "-b", name], inputs].concat(),
        &["created"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_of_every_kind() {
    let test = TestCluster::in_process(1).await;
    let (cfy, client) = (Cfy::admin(&test, "user1", 1), test.client(1));
    cfy.upload_plugin(&test.dir().join("plugin"));
    errors::check(&cfy, &client).await;
    effects::check(&test, &cfy, &client).await;
    hello::check(&test, &cfy).await;
    steered::check(&test, &cfy, &client).await;
}
