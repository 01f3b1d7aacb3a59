//! Deployments of a blueprint whose plan the manager has cached.

use conclave_chaos_tests::TestCluster;
use serde_json::{Value, json};

const NODES: &str = "node_templates: {a: {type: cloudify.nodes.Root}}\n";

#[tokio::test(flavor = "multi_thread")]
async fn cached_plan_follows_its_blueprint_and_the_secrets() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let body = || json!({"blueprint_id": "app"});
    api.deploy("app", NODES, &[]).await;
    api.assert_rejected("PUT /deployments/app", body(), &["409", "id=app already exists"])
        .await;
    api.send("DELETE /deployments/app", Value::Null).await;
    api.send("DELETE /blueprints/app", Value::Null).await;
    api.assert_rejected("PUT /deployments/second", body(), &["404"]).await;

    let with_secret = NODES.to_owned() + "outputs: {key: {value: {get_secret: door}}}\n";
    api.upload("app", &with_secret, &[]).await;
    api.send("PUT /secrets/door", json!({"value": "open"})).await;
    let second = api.send("PUT /deployments/second", body()).await;
    assert!(second["outputs"]["key"].is_object(), "{second}");
    api.send("DELETE /secrets/door", Value::Null).await;
    api.assert_rejected("PUT /deployments/third", body(), &["400", "door"])
        .await;

    assert_eq!(api.list("/deployments").await[0], second);
    let selected = api.list("/deployments?_include=id,workflows").await;
    assert_eq!(selected, [json!({"id": "second", "workflows": second["workflows"]})]);
}
