//! Every request that carries filter rules accepts 100 of each type, and rejects more.

use conclave_chaos_tests::TestCluster;
use serde_json::{Value, json};

fn rules(kind: &str, key: &str, count: usize) -> Value {
    let rule =
        |number: usize| json!({"type": kind, "key": key, "operator": "not_any_of", "values": [number.to_string()]});
    json!({"filter_rules": Vec::from_iter((0..count).map(rule))})
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_on_filter_rules_holds_on_every_path() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let blueprint = "
node_templates: {node: {type: cloudify.nodes.Root}}
labels: {team: {values: [roses]}}
blueprint_labels: {team: {values: [roses]}}
";
    api.deploy("app", blueprint, &[]).await;
    let too_many = ["400", "rules: 101 (limit: 100)"];
    for resource in ["blueprints", "deployments"] {
        let search = format!("POST /searches/{resource}");
        let create = format!("PUT /filters/{resource}/many");
        let update = format!("PATCH /filters/{resource}/many");
        for (request, kind, key) in [
            (&search, "label", "team"),
            (&search, "attribute", "id"),
            (&create, "label", "team"),
            (&update, "attribute", "id"),
        ] {
            api.assert_rejected(request, rules(kind, key, 101), &too_many).await;
            api.send(request, rules(kind, key, 100)).await;
        }
        assert_eq!(api.column(&format!("/{resource}?_filter_id=many"), "id").await, ["app"]);
        let repeated = format!("GET /{resource}?{}", ["_filter_id=many"; 11].join("&"));
        api.assert_rejected(&repeated, Value::Null, &["400", "limit: 10"]).await;

        let constraints = |count| json!({"constraints": {"labels": vec![json!({"team": "roses"}); count]}});
        api.assert_rejected(&search, constraints(101), &too_many).await;
        assert_eq!(api.send(&search, constraints(100)).await["items"][0]["id"], "app");
    }
    let nodes = "POST /searches/nodes?deployment_id=app";
    let found = api.send(nodes, rules("attribute", "operation_name", 100)).await;
    assert_eq!(found["items"][0]["id"], "node");

    api.send("PUT /deployment-groups/all", json!({})).await;
    let extend = "PATCH /deployment-groups/all";
    let addition = |count| json!({"add": rules("label", "team", count)});
    api.assert_rejected(extend, addition(101), &too_many).await;
    assert_eq!(api.send(extend, addition(100)).await["deployment_ids"], json!(["app"]));
}
