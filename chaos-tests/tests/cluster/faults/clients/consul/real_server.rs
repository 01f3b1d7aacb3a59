//! Compares Conclave with a real Consul server, through Consul's command line and through requests.

use std::process::Stdio;

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::{TIMEOUT, consul_command};

const SERVER: &str = "127.0.0.1:18500";

/// The arguments of `consul`. Their exit status and output must be equal, apart from Raft indexes.
const COMMANDS: [&str; 22] = [
    "kv put -flags=7 app/a one",
    "kv put app/dir/b two",
    "kv get app/a",
    "kv get -detailed app/a",
    "kv get -recurse app/",
    "kv get -keys app/",
    "kv get -stale app/none",
    "kv put -cas -modify-index=1 app/a late",
    "kv export app/",
    r#"kv import [{"key":"app/imported","value":"eA=="}]"#,
    "kv delete -recurse app/dir",
    "kv get -recurse app/",
    "lock app/lock echo held",
    "lock -n=2 app/semaphore echo held",
    "services register -name=web -port=80 -tag=a",
    "catalog services -tags",
    "catalog datacenters",
    "maint -enable -service=web -reason=test",
    "maint",
    "maint -disable -service=web",
    "watch -type=keyprefix -prefix=app/i",
    "services deregister -id=web",
];

/// Requests whose responses must have the same status, and every field that Consul's have.
const REQUESTS: [(&str, &str, &str); 25] = [
    ("PUT", "kv/a?flags=3", "one"),
    ("PUT", "kv/a?cas=0", "two"),
    ("GET", "kv/a", ""),
    ("GET", "kv/none", ""),
    ("GET", "kv/a?stale&consistent", ""),
    ("GET", "kv/a?max_stale=soon", ""),
    ("GET", "kv/a?dc=other", ""),
    (
        "PUT",
        "txn",
        r#"[{"KV": {"Verb": "set", "Key": "b", "Value": "eA=="}}, {"KV": {"Verb": "get", "Key": "a"}}]"#,
    ),
    ("PUT", "txn", r#"[{"KV": {"Verb": "check-not-exists", "Key": "a"}}]"#),
    (
        "PUT",
        "session/create",
        r#"{"Name": "s", "TTL": "30s", "Behavior": "delete"}"#,
    ),
    ("GET", "session/list", ""),
    ("PUT", "session/renew/00000000-0000-4000-8000-000000000000", ""),
    (
        "PUT",
        "agent/service/register",
        r#"{"Name": "Web", "Tags": ["a"], "Meta": {"k": "v"}, "Check": {"TTL": "1h"}}"#,
    ),
    (
        "PUT",
        "agent/service/register",
        r#"{"Name": "plain", "Tags": ["b"], "Meta": {"k": "v"}, "Check": {}}"#,
    ),
    (
        "PUT",
        "agent/service/register",
        r#"{"Name": "never", "Check": {"Interval": "5s"}}"#,
    ),
    ("PUT", "agent/service/register", r#"{"Port": 80}"#),
    ("PUT", "agent/check/pass/service:Web?note=fine", ""),
    ("PUT", "agent/check/pass/none", ""),
    ("GET", "agent/services", ""),
    ("GET", "health/service/web?passing", ""),
    ("GET", "health/service/plain?passing", ""),
    ("GET", "health/checks/Web", ""),
    ("GET", "catalog/service/WEB", ""),
    ("GET", "catalog/node/none", ""),
    ("GET", "event/list", ""),
];

/// The fields whose values depend on the server. Consul leaves a transaction's index and consistency level empty.
const VARYING_FIELDS: [&str; 7] = [
    "Index",
    "ConsistencyLevel",
    "CreateIndex",
    "ModifyIndex",
    "ID",
    "Address",
    "TaggedAddresses",
];

async fn start_server() -> Child {
    let options = "agent -dev -node=node1 -bind=127.0.0.1 -http-port=18500 -dns-port=-1 -grpc-port=-1 \
        -server-port=18300 -serf-lan-port=18301 -serf-wan-port=-1 -hcl=disable_update_check=true";
    let mut command = Command::new("consul");
    command
        .args(options.split(' '))
        .stdout(Stdio::null())
        .kill_on_drop(true);
    let server = command.spawn().unwrap();
    let is_registered = || async { request_server("GET", "catalog/services", "").await.1.find("consul") };
    wait_for("the Consul server", TIMEOUT, is_registered).await;
    server
}

async fn request_server(method: &str, path: &str, body: &str) -> (u16, String) {
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--noproxy",
        "*",
        "--write-out",
        "%{http_code}",
        "--request",
        method,
    ]);
    curl.args(["--data-raw", body, &format!("http://{SERVER}/v1/{path}")]);
    let mut text = String::from_utf8(curl.output().await.unwrap().stdout).unwrap();
    let status = text.split_off(text.len() - 3);
    (status.parse().unwrap(), text)
}

async fn run(mut command: Command, arguments: &str) -> String {
    let output = command.args(arguments.split(' ')).output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let lines = text
        .lines()
        .filter(|line| !line.contains("CreateIndex") && !line.contains("ModifyIndex"));
    format!("{}: {}", output.status, Vec::from_iter(lines).join("\n"))
}

/// Describes the first value of Consul's that Conclave's response lacks.
fn difference(theirs: &Value, ours: &Value) -> Option<String> {
    match (theirs, ours) {
        (Value::Object(theirs), Value::Object(ours)) => theirs.iter().find_map(|(name, value)| match ours.get(name) {
            None => Some(format!("{name} is missing")),
            Some(_) if VARYING_FIELDS.contains(&name.as_str()) => None,
            Some(own) => difference(value, own).map(|text| format!("{name}: {text}")),
        }),
        (Value::Array(theirs), Value::Array(ours)) if theirs.len() == ours.len() => theirs
            .iter()
            .zip(ours)
            .find_map(|(theirs, ours)| difference(theirs, ours)),
        _ => (theirs != ours).then(|| format!("{ours} instead of {theirs}")),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `consul`"]
async fn consuls_command_line_and_requests_get_the_results_of_a_real_server() {
    let test = TestCluster::minimal(1).await;
    let _server = start_server().await;
    let token = test.consul_token();
    let mut differences = Vec::new();
    for arguments in COMMANDS {
        let mut with_server = Command::new("consul");
        with_server.env("CONSUL_HTTP_ADDR", SERVER);
        let theirs = run(with_server, arguments).await;
        let ours = run(consul_command(&test, 1, &token), arguments).await;
        if ours != theirs {
            differences.push(format!("consul {arguments}: {ours:?} instead of {theirs:?}"));
        }
    }
    for arguments in [
        "members",
        "info",
        "operator raft list-peers",
        "operator autopilot get-config",
        "catalog nodes",
    ] {
        let output = run(consul_command(&test, 1, &token), arguments).await;
        assert!(output.starts_with("exit status: 0"), "{arguments}: {output}");
    }
    let client = test.consul(1);
    for (method, path, body) in REQUESTS {
        let (their_status, theirs) = request_server(method, path, body).await;
        let (status, ours) = client
            .send(method.parse().unwrap(), &format!("/v1/{path}"), body)
            .await
            .unwrap();
        let parse = |text: &str| serde_json::from_str(text).unwrap_or(Value::Null);
        let other_status = (status != their_status).then(|| format!("{status} {ours} instead of {their_status}"));
        let found = other_status.or_else(|| difference(&parse(&theirs), &parse(&ours)));
        differences.extend(found.map(|text| format!("{method} {path}: {text}")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
