//! The status API as a contract: its schema, CORS, the durable history and webhooks.

use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);
const SECRET: &str = "a secret of enough length";
const ORIGIN: &str = "https://dashboard.example.org";

/// Asserts that a node's response for `path` matches the schema of `template` in its OpenAPI document.
pub(crate) async fn assert_matches_schema(test: &TestCluster, number: u8, template: &str, path: &str) {
    let consul = test.consul(number);
    let document = consul.json("/v1/cluster/openapi.json").await.unwrap();
    let (code, body) = consul.get(path).await.unwrap();
    let content = &document["paths"][template]["get"]["responses"][code.to_string()]["content"]["application/json"];
    assert!(
        content["schema"].is_object(),
        "{template} has no schema for {code}: {body}"
    );
    let schema = json!({"allOf": [content["schema"]], "components": document["components"]});
    let validator = jsonschema::validator_for(&schema).unwrap();
    for value in [&serde_json::from_str(&body).unwrap(), &content["example"]] {
        let errors: Vec<String> = validator.iter_errors(value).map(|error| error.to_string()).collect();
        assert!(errors.is_empty(), "{path}: {errors:?}");
    }
}

fn event_ids(receiver: &Receiver) -> Vec<u64> {
    receiver
        .accepted()
        .iter()
        .map(|delivery| delivery.json()["id"].as_u64().unwrap())
        .collect()
}

fn allowed_origin(test: &TestCluster, path: &str, origin: &str) -> String {
    let output = Command::new("curl")
        .args([
            "--silent",
            "--output",
            "/dev/null",
            "--write-out",
            "%header{access-control-allow-origin}",
        ])
        .args(["--header", &format!("Origin: {origin}"), "--cacert"])
        .arg(test.cluster.ca_file())
        .arg(format!("{}{path}", test.cluster.node(1).status))
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

async fn history(test: &TestCluster, number: u8) -> Vec<Value> {
    let page = test.client(number).get_status("/v1/cluster/history").await.unwrap();
    page["items"].as_array().unwrap().clone()
}

async fn wait_for_event(test: &TestCluster, number: u8, after: u64, field: &str, value: &str) -> u64 {
    wait_for(&format!("an event whose {field} is {value}"), TIMEOUT, || async {
        let is_match = |event: &&Value| event[field] == value && event["id"].as_u64() > Some(after);
        history(test, number).await.iter().find(is_match)?["id"].as_u64()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn history_and_webhooks_survive_the_loss_of_the_leader() {
    let receiver = Receiver::start();
    let chat = Receiver::start();
    let secret_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret_file, format!("{SECRET}\n")).unwrap();
    let webhook = json!({"url": receiver.url("token"), "secret_file": secret_file.path()});
    let chat_webhook = json!({"url": chat.url(""), "format": "slack", "authorization_file": secret_file.path()});
    let mut config = database_only();
    config.insert(
        "status_api".into(),
        json!({"allowed_origins": [ORIGIN], "webhooks": [webhook, chat_webhook]}),
    );
    let test = TestCluster::three_with(config).await;

    assert_eq!(allowed_origin(&test, "/v1/cluster/status", ORIGIN), ORIGIN);
    assert_eq!(
        allowed_origin(&test, "/v1/cluster/status", "https://other.example.org"),
        ""
    );
    assert_eq!(
        allowed_origin(&test, "/v1/status/leader", ORIGIN),
        "",
        "the Consul API is not included"
    );

    let leader = test.leader(1).await.unwrap();
    let witness = leader % 3 + 1;
    let last = (leader + 1) % 3 + 1;
    let seen = wait_for_event(&test, leader, 0, "subject", "node3").await;
    // A new webhook starts with the next event, so it may lack those of the cluster's first seconds.
    let before_kill = history(&test, leader).await.last().unwrap()["id"].as_u64().unwrap();
    receiver.respond_with(500);
    test.cluster.kill(leader);
    let expected = [
        r#""kind":"leader_elected""#,
        &format!("node{leader} is down"),
        r#""code":"no_redundancy""#,
    ];
    let consul = test.consul(witness);
    let seen_id = seen.to_string();
    let stream = consul
        .listen_after("/v1/cluster/history/stream", &seen_id, &expected, TIMEOUT)
        .await
        .unwrap();
    assert!(stream.starts_with(&format!("id: {}\n", seen + 1)), "{stream}");
    let failing = test.wait_for_cause(witness, "webhook_failing").await;
    assert!(!failing.to_string().contains("token"), "{failing}");

    let status = test.status(witness).await.unwrap();
    assert_eq!(
        (&status["status"], &status["failure_tolerance"]),
        (&json!("degraded"), &json!(0))
    );
    let start = async |number| test.wait_for_cause(number, "no_redundancy").await["since"].clone();
    wait_for("both nodes to give the same start time", TIMEOUT, || async {
        (start(witness).await == start(last).await).then_some(())
    })
    .await;
    for path in [
        "/v1/cluster/status",
        "/v1/cluster/nodes",
        "/v1/cluster/history",
        "/health/ready",
        "/health/leader",
    ] {
        for number in [witness, last] {
            assert_matches_schema(&test, number, path, path).await;
        }
    }
    assert_eq!(consul.get("/v1/cluster/history?after=x").await.unwrap().0, 400);

    // The history outlives every process, and the webhook receives all of it in order.
    let before = history(&test, witness).await;
    for number in [witness, last] {
        test.cluster.kill(number);
    }
    let all_down = conclave_runtime::clock::now();
    receiver.respond_with(204);
    for number in 1..=3 {
        wait_for("a killed manager to exit", TIMEOUT, || async {
            test.cluster.manager(number).is_none().then_some(())
        })
        .await;
        test.cluster.start(number).await.unwrap();
    }
    test.wait_for_recovery(leader).await;
    let up = wait_for_event(&test, leader, before_kill, "kind", "node_up").await;
    assert!(history(&test, leader).await.starts_with(&before));
    wait_for("the delivery of the missed events", TIMEOUT, || async {
        event_ids(&receiver).contains(&up).then_some(())
    })
    .await;
    let mut ids = event_ids(&receiver);
    ids.dedup();
    assert!(
        ids[0] <= before_kill + 1 && ids.windows(2).all(|pair| pair[1] == pair[0] + 1),
        "{ids:?}"
    );
    for delivery in receiver.accepted() {
        delivery.assert_signed(SECRET);
    }
    let message = chat.wait_for(&format!("node{leader} is down")).await;
    assert!(
        message.json()["text"].as_str().unwrap().starts_with("```"),
        "{message:?}"
    );
    assert_eq!(message.headers["authorization"], SECRET);

    // The time in which no node ran is an outage.
    let outage = wait_for("the outage", TIMEOUT, || async {
        let record = consul.json("/v1/cluster/availability").await?;
        record["outages"]
            .as_array()?
            .iter()
            .rfind(|outage| outage["cause"] == "nodes_down")
            .cloned()
    })
    .await;
    let time = |field: &str| outage[field].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    let tolerance = jiff::SignedDuration::from_secs(1);
    assert!(
        time("start") <= all_down + tolerance && time("end") > all_down && outage["planned"] == false,
        "{outage}"
    );
    assert_matches_schema(&test, leader, "/v1/cluster/availability", "/v1/cluster/availability").await;
}
