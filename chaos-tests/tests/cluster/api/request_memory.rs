//! The responses and evaluations of all reads share one budget of memory.

use conclave_chaos_tests::{Api, TestCluster};
use futures::future::join_all;
use serde_json::{Map, Value, json};

use super::every_route::member;

const BLUEPRINT: &str = "
node_templates: {node: {type: cloudify.nodes.Root, instances: {deploy: 20}}, one: {type: cloudify.nodes.Root}}
outputs: {copies: {value: [&text {get_attribute: [one, text]}, *text, *text, *text, *text, *text, *text, *text,
    *text, *text, *text, *text]}}
";

async fn status(reader: &Api, path: String) -> u16 {
    reader.0.get(&path).await.unwrap().status
}

#[tokio::test(flavor = "multi_thread")]
async fn large_reads_take_turns_and_larger_ones_get_a_503() {
    let test = TestCluster::standalone_with(Map::from_iter([("request_memory".into(), 64.into())])).await;
    let admin = test.api(1);
    let viewer = member(&test, "default_tenant", "viewer").await;
    admin.deploy("app", BLUEPRINT, &[]).await;
    for id in admin.column("/node-instances", "id").await {
        let patch = json!({"version": 1, "runtime_properties": {"text": "x".repeat(1 << 20)}});
        admin.send(&format!("PATCH /node-instances/{id}"), patch).await;
    }

    // The user's half of the budget has space for one of these lists at a time.
    let page = |offset| status(&viewer, format!("/api/v3.1/node-instances?_size=10&_offset={offset}"));
    assert_eq!(join_all((0..4).map(page)).await, [200; 4]);

    let too_large = ["503", "more than 32 MB", "_size"];
    for request in ["GET /node-instances", "GET /deployments/app/outputs"] {
        viewer.assert_rejected(request, Value::Null, &too_large).await;
    }
    viewer
        .assert_rejected("POST /searches/node-instances", json!({}), &too_large)
        .await;
    assert_eq!(status(&viewer, "/api/v1/node-instances".into()).await, 503);
    assert_eq!(viewer.list("/node-instances?_include=id,state").await.len(), 21);
    assert_eq!(page(0).await, 200, "a rejected request keeps no memory");
}
