//! The status API as a contract: its schema, CORS, the durable history and webhooks.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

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

/// The headers and the body of a webhook request.
type Delivery = (BTreeMap<String, String>, String);

/// A webhook receiver that can be made to fail.
#[derive(Default)]
struct Receiver {
    accepted: Mutex<Vec<Delivery>>,
    is_failing: AtomicBool,
}

impl Receiver {
    fn serve(&self, stream: &std::net::TcpStream) -> std::io::Result<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty());
        let header = |line: String| {
            line.split_once(": ")
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        let headers: BTreeMap<String, String> = lines.filter_map(header).collect();
        let mut body = vec![
            0;
            headers
                .get("content-length")
                .ok_or(std::io::ErrorKind::UnexpectedEof)?
                .parse()
                .unwrap()
        ];
        reader.read_exact(&mut body)?;
        let is_failing = self.is_failing.load(Ordering::Relaxed);
        if !is_failing {
            self.accepted
                .lock()
                .unwrap()
                .push((headers, String::from_utf8(body).unwrap()));
        }
        let code = if is_failing { 500 } else { 204 };
        write!(
            reader.get_mut(),
            "HTTP/1.1 {code} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        )
    }

    fn event_ids(&self) -> Vec<u64> {
        let id = |(_, body): &Delivery| serde_json::from_str::<Value>(body).unwrap()["id"].as_u64().unwrap();
        self.accepted.lock().unwrap().iter().map(id).collect()
    }
}

fn assert_signed((headers, body): &Delivery) {
    let signed = format!("{}.{}.{body}", headers["webhook-id"], headers["webhook-timestamp"]);
    let script = r#"printf %s "$1" | openssl dgst -sha256 -hmac "$2" -binary | base64"#;
    let output = Command::new("sh")
        .args(["-c", script, "sh", &signed, SECRET])
        .output()
        .unwrap();
    assert_eq!(
        headers["webhook-signature"],
        format!("v1,{}", String::from_utf8_lossy(&output.stdout).trim())
    );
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
    let (listener, receiver) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(Receiver::default()));
    let secret_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret_file, format!("{SECRET}\n")).unwrap();
    let webhook =
        json!({"url": format!("http://{}/token", listener.local_addr().unwrap()), "secret_file": secret_file.path()});
    let serving = Arc::clone(&receiver);
    // A killed leader may leave a request unfinished.
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|stream| drop(serving.serve(&stream)))
    });
    let mut config = database_only();
    config.insert(
        "status_api".into(),
        json!({"allowed_origins": [ORIGIN], "webhooks": [webhook]}),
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
    let (witness, last) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let seen = wait_for_event(&test, leader, 0, "text", "node3 joined the cluster").await;
    receiver.is_failing.store(true, Ordering::Relaxed);
    test.cluster.kill(leader);
    let expected = [
        r#""kind":"leader_elected""#,
        &format!("node{leader} is down"),
        r#""code":"no_redundancy""#,
    ];
    let (consul, seen_id) = (test.consul(witness), seen.to_string());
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
    receiver.is_failing.store(false, Ordering::Relaxed);
    for number in 1..=3 {
        wait_for("a killed manager to exit", TIMEOUT, || async {
            test.cluster.manager(number).is_none().then_some(())
        })
        .await;
        test.cluster.start(number).await.unwrap();
    }
    test.wait_for_recovery(leader).await;
    let up = wait_for_event(&test, leader, seen, "kind", "node_up").await;
    assert!(history(&test, leader).await.starts_with(&before));
    wait_for("the delivery of the missed events", TIMEOUT, || async {
        receiver.event_ids().contains(&up).then_some(())
    })
    .await;
    let mut ids = receiver.event_ids();
    ids.dedup();
    assert!(
        ids[0] <= seen + 1 && ids.windows(2).all(|pair| pair[1] == pair[0] + 1),
        "{ids:?}"
    );
    receiver.accepted.lock().unwrap().iter().for_each(assert_signed);
}
