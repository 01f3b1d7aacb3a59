//! The Cloudify 4.x cluster API: the responses that its client reads, and the unmodified 4.6 command line.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, python_program, wait_for};
use conclave_localcluster::{Admin, RestClient};
use conclave_testkit::{Capability, require};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const NODES: &str = "/api/v3.1/cluster/nodes";
const CLUSTER: &str = "/api/v3.1/cluster";

async fn send(client: &RestClient, method: &str, path: &str, body: Value) -> (u16, Value) {
    let body = if body.is_null() {
        Bytes::new()
    } else {
        body.to_string().into()
    };
    let response = client.call(method, path, body, TIMEOUT).await.unwrap();
    (response.status, response.body)
}

/// Sends a request and asserts status 200, which the 4.x client expects for every successful request.
async fn send_ok(client: &RestClient, method: &str, path: &str, body: Value) -> Value {
    let (status, response) = send(client, method, path, body).await;
    assert_eq!(status, 200, "{method} {path}: {response}");
    response
}

async fn assert_rejected(
    client: &RestClient,
    method: &str,
    path: &str,
    body: Value,
    status: u16,
    code: &str,
    hint: &str,
) {
    let (actual_status, response) = send(client, method, path, body.clone()).await;
    assert_eq!(
        (actual_status, response["error_code"].as_str()),
        (status, Some(code)),
        "{method} {path} {body}: {response}"
    );
    let message = response["message"].as_str().unwrap();
    assert!(message.contains(hint), "{message:?} does not name {hint:?}");
    assert!(response.as_object().unwrap().contains_key("server_traceback"));
}

async fn master(client: &RestClient) -> Option<String> {
    let (status, response) = send(client, "GET", NODES, Value::Null).await;
    assert_eq!(status, 200, "{response}");
    let nodes = response["items"].as_array().unwrap();
    let mut masters = nodes.iter().filter(|node| node["master"] == true);
    let name = masters.next()?["name"].as_str().unwrap().to_owned();
    assert!(masters.next().is_none(), "there is one active node: {response}");
    Some(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn api_4x_reads_and_changes_the_cluster() {
    let test = TestCluster::minimal(3).await;
    let client = test.client(1);
    check_cluster_reads(&test).await;
    check_rejected_requests(&client).await;
    check_permissions(&test).await;

    // Adding a node returns a token that `conclave cluster join` accepts.
    let via_node = json!({"host_ip": "127.0.0.19", "node_name": "node9"});
    let invited = send_ok(&client, "PUT", &format!("{NODES}/node9"), via_node).await;
    assert_eq!(
        (&invited["name"], &invited["initialized"]),
        (&json!("node9"), &json!(false))
    );
    assert_eq!(invited["required"]["peer"], "127.0.0.11:8300");
    let token = invited["credentials"].as_str().unwrap().split('.').next().unwrap();
    let open_tokens = test.conclave(2, &["cluster", "join-token", "list"]).unwrap();
    assert_eq!(open_tokens["tokens"][0]["id"], token, "{open_tokens}");

    enable_active_only_status(&test).await;
    // Any node accepts a request to change the active node. The database primary moves with the active node.
    for (via_node, name) in [(3, "node2"), (1, "node2"), (2, "node1")] {
        let state = send_ok(&test.client(via_node), "PATCH", CLUSTER, json!({"master": name})).await;
        assert_eq!(state["initialized"], true);
        let nodes = test.conclave(via_node, &["cluster", "nodes"]).unwrap();
        let active = nodes["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|node| node["name"] == name);
        assert_eq!(active.unwrap()["database"], "primary", "{nodes}");
        wait_for("the new active node to be reported", TIMEOUT, || async {
            (master(&client).await.as_deref() == Some(name)).then_some(())
        })
        .await;
        if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
            test.fail(&error);
        }
        check_only_active_node_reports_status(&test, name).await;
    }
    let path = |name: &str| format!("{NODES}/{name}");
    assert_rejected(
        &client,
        "DELETE",
        &path("node1"),
        Value::Null,
        400,
        "illegal_action_error",
        "set-active",
    )
    .await;

    // A dead node is listed as offline, cannot become active, and can be removed.
    test.cluster.kill(3);
    test.assert_status_matches_loss_of(3).await;
    let lost = wait_for("the node to be reported offline", TIMEOUT, || async {
        let node = send_ok(&client, "GET", &path("node3"), Value::Null).await;
        (node["online"] == false).then_some(node)
    })
    .await;
    assert_eq!(
        lost["checks"],
        json!({"consul": false, "services": false, "database": false, "heartbeat": false})
    );
    let body = json!({"master": "node3"});
    assert_rejected(&client, "PATCH", CLUSTER, body, 400, "illegal_action_error", "offline").await;
    let removed = send_ok(&client, "DELETE", &path("node3"), Value::Null).await;
    assert_eq!(
        (&removed["name"], &removed["host_ip"]),
        (&json!("node3"), &json!("127.0.0.13"))
    );
    // A live node can remove itself and still returns the response.
    let second = test.client(2);
    let removed = send_ok(&second, "DELETE", &path("node2"), Value::Null).await;
    assert_eq!(removed["name"], "node2");
    let remaining = send_ok(&client, "GET", NODES, Value::Null).await;
    assert_eq!(remaining["items"].as_array().unwrap().len(), 1, "{remaining}");
}

/// Restarts the nodes with `status_contract: active-only`. A test cluster cannot start with that setting, because its
/// start waits until every node responds to `GET /status` with 200.
async fn enable_active_only_status(test: &TestCluster) {
    for number in 1..=3 {
        test.configure(number, "status_contract: active-only\n");
    }
    let restarted = test.conclave(1, &["cluster", "restart", "--rolling"]);
    restarted.unwrap_or_else(|error| test.fail(&error));
    test.wait_for_recovery(1).await;
}

/// Checks the responses to `GET /status` with `status_contract: active-only`.
async fn check_only_active_node_reports_status(test: &TestCluster, active_node: &str) {
    let path = "/api/v3.1/status";
    for number in 1..=3 {
        let client = test.client(number);
        if format!("node{number}") == active_node {
            wait_for("the active node to respond with 200", TIMEOUT, || async {
                let (status, _) = send(&client, "GET", path, Value::Null).await;
                (status == 200).then_some(())
            })
            .await;
        } else {
            assert_rejected(
                &client,
                "GET",
                path,
                Value::Null,
                400,
                "not_cluster_master",
                "not the active",
            )
            .await;
        }
    }
}

async fn check_cluster_reads(test: &TestCluster) {
    for number in 1..=3 {
        let client = test.client(number);
        let state = send_ok(&client, "GET", CLUSTER, Value::Null).await;
        let leader = test.leader(number).await.unwrap();
        let consul = json!({"leader": format!("127.0.0.1{leader}:8300")});
        assert_eq!(state, json!({"initialized": true, "consul": consul}));
        let nodes = send_ok(&client, "GET", NODES, Value::Null).await;
        let nodes = nodes["items"].as_array().unwrap();
        assert_eq!(nodes.len(), 3);
        for node in nodes {
            let own = node["name"].as_str().unwrap().trim_start_matches("node");
            assert_eq!(node["host_ip"], format!("127.0.0.1{own}"));
            let expected = (own == leader.to_string(), true, true, false);
            let flag = |name: &str| node[name].as_bool().unwrap();
            assert_eq!(
                (
                    flag("master"),
                    flag("online"),
                    flag("initialized"),
                    flag("remote_database")
                ),
                expected
            );
            assert_eq!(
                node["checks"],
                json!({"consul": true, "services": true, "database": true, "heartbeat": true}),
                "{node}"
            );
        }
        let one = send_ok(&client, "GET", &format!("{NODES}/node2"), Value::Null).await;
        assert!(one["options"].is_object() && one["id"] == "node2", "{one}");

        // The client polls this URL while it waits for the cluster to start.
        let path = format!("{CLUSTER}?_include=logs%2Cinitialized%2Cerror");
        let state = send_ok(&client, "GET", &path, Value::Null).await;
        assert_eq!((&state["initialized"], &state["error"]), (&json!(true), &Value::Null));
        assert!(state.get("consul").is_none());
        let logs = state["logs"].as_array().unwrap();
        let last = logs.last().unwrap();
        assert!(last["timestamp"].as_i64().unwrap() > 1_600_000_000_000_000, "{last}");
        assert!(logs.iter().all(|line| line["message"].is_string()));
        let cursor = last["cursor"].as_str().unwrap();
        let later = send_ok(&client, "GET", &format!("{path}&since={cursor}"), Value::Null).await;
        let known = |line: &Value| logs.iter().any(|own| own["cursor"] == line["cursor"]);
        assert!(!later["logs"].as_array().unwrap().iter().any(known), "{later}");
    }
}

async fn check_rejected_requests(client: &RestClient) {
    let node = |name: &str, address: &str| json!({"node_name": name, "host_ip": address});
    let path = |name: &str| format!("{NODES}/{name}");
    let none = Value::Null;
    let conflict = "conflict_error";
    let illegal = "illegal_action_error";
    let bad = "bad_parameters_error";
    assert_rejected(
        client,
        "PUT",
        CLUSTER,
        node("n", "10.0.0.1"),
        409,
        conflict,
        "conclave cluster join",
    )
    .await;
    let joining = json!({"node_name": "n", "host_ip": "10.0.0.1", "join_addrs": ["10.0.0.2"], "credentials": "x"});
    assert_rejected(client, "PUT", CLUSTER, joining, 409, conflict, "conclave cluster join").await;
    assert_rejected(client, "PUT", CLUSTER, json!({"node_name": "n"}), 400, bad, "host_ip").await;
    assert_rejected(client, "PATCH", CLUSTER, json!({"quorum": 1}), 400, illegal, "master").await;
    assert_rejected(client, "PATCH", CLUSTER, json!({"master": 7}), 400, bad, "master").await;
    assert_rejected(
        client,
        "PATCH",
        CLUSTER,
        json!({"master": "node9"}),
        404,
        "not_found_error",
        "node1, node2",
    )
    .await;
    let field = format!("{CLUSTER}?_include=colour");
    assert_rejected(
        client,
        "GET",
        &field,
        none.clone(),
        400,
        "no_such_include_field_error",
        "colour",
    )
    .await;
    assert_rejected(
        client,
        "GET",
        &path("node9"),
        none.clone(),
        404,
        "not_found_error",
        "node9",
    )
    .await;
    assert_rejected(client, "DELETE", &path("node9"), none, 404, "not_found_error", "node9").await;
    assert_rejected(
        client,
        "PUT",
        &path("node2"),
        node("node2", "127.0.0.19"),
        409,
        conflict,
        "node2",
    )
    .await;
    assert_rejected(
        client,
        "PUT",
        &path("node9"),
        node("node9", "127.0.0.12"),
        409,
        conflict,
        "127.0.0.12",
    )
    .await;
    assert_rejected(
        client,
        "PUT",
        &path("node9"),
        node("node8", "127.0.0.19"),
        400,
        bad,
        "node8",
    )
    .await;
    let options = json!({"check_ttl_multiplier": 2});
    assert_rejected(
        client,
        "PATCH",
        &path("node2"),
        options,
        400,
        illegal,
        "configuration file",
    )
    .await;
    send_ok(client, "PATCH", &path("node2"), json!({})).await;
    send_ok(client, "PATCH", CLUSTER, json!({})).await;
}

/// Checks that only administrators may use the cluster routes.
async fn check_permissions(test: &TestCluster) {
    let non_admin = Admin {
        username: "looker".into(),
        password: "looker-password".into(),
    };
    let user = json!({"username": non_admin.username, "password": non_admin.password, "role": "default"});
    let (status, response) = send(&test.client(1), "PUT", "/api/v3.1/users", user).await;
    assert_eq!(status, 201, "{response}");
    let node_info = test.cluster.node(1);
    let client = RestClient::new(&node_info.rest, &node_info.status, &test.cluster.ca_file(), &non_admin).unwrap();
    let node = format!("{NODES}/node2");
    for (method, path) in [
        ("GET", CLUSTER),
        ("PUT", CLUSTER),
        ("PATCH", CLUSTER),
        ("GET", NODES),
        ("GET", &node),
        ("PUT", &node),
        ("PATCH", &node),
        ("DELETE", &node),
    ] {
        let (status, response) = send(&client, method, path, json!({"master": "node2"})).await;
        assert_eq!(
            (status, response["error_code"].as_str()),
            (403, Some("forbidden_error")),
            "{method} {path}: {response}"
        );
    }
}

/// The unmodified command line of Cloudify 4.6.
struct Cfy {
    program: PathBuf,
    home: PathBuf,
}

impl Cfy {
    async fn run(&self, arguments: &[&str]) -> (bool, String) {
        let mut command = Command::new(&self.program);
        command
            .args(arguments)
            .env("HOME", &self.home)
            .env("CFY_WORKDIR", &self.home)
            .env("LC_ALL", "C.UTF-8");
        let output = tokio::task::spawn_blocking(move || command.output())
            .await
            .unwrap()
            .unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.success(), text(&output.stdout) + &text(&output.stderr))
    }

    /// Runs a command, and checks its success or failure and that its output contains each string in `expected`.
    async fn assert_output(&self, test: &TestCluster, succeeds: bool, arguments: &[&str], expected: &[&str]) {
        let (success, text) = self.run(arguments).await;
        let missing: Vec<_> = expected.iter().filter(|part| !text.contains(**part)).collect();
        if success != succeeds || !missing.is_empty() {
            test.fail(&format!(
                "cfy {}: success {success}, missing from the output {missing:?}:\n{text}",
                arguments.join(" ")
            ));
        }
    }
}

/// Creates, lists, downloads, uploads, deletes and restores snapshots.
async fn check_snapshot_commands(test: &TestCluster, cfy: &Cfy) {
    let create = ["snapshots", "create", "old", "--exclude-logs"];
    cfy.assert_output(test, true, &create, &["Started workflow execution"])
        .await;
    let client = test.client(2);
    let archive = test.dir().join("old.zip");
    wait_for("the snapshot", TIMEOUT, || async {
        let snapshot = send(&client, "GET", "/api/v3.1/snapshots/old", Value::Null).await.1;
        (snapshot["status"] == "created").then_some(())
    })
    .await;
    cfy.assert_output(test, true, &["snapshots", "list"], &["old", "created", "admin"])
        .await;
    let archive = archive.to_str().unwrap();
    let download = ["snapshots", "download", "old", "-o", archive];
    cfy.assert_output(test, true, &download, &["downloaded as"]).await;
    let upload = ["snapshots", "upload", archive, "-s", "older"];
    cfy.assert_output(test, true, &upload, &["id is older"]).await;
    cfy.assert_output(test, true, &["snapshots", "delete", "old"], &["deleted"])
        .await;
    let restore = ["snapshots", "restore", "older"];
    cfy.assert_output(test, true, &restore, &["Started workflow execution"])
        .await;
    wait_for("the restore to finish", TIMEOUT, || async {
        let status = send(&client, "GET", "/api/v3.1/snapshot-status", Value::Null).await.1;
        (status["status"] == "not-running").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `api_4x_reads_and_changes_the_cluster` covers the routes that this client uses"]
async fn cfy_4_6_reads_and_changes_the_cluster() {
    // `deploy/test` installs this command line only if the machine has Python 2.7.
    if !require(Capability::File(&conclave_chaos_tests::cached("cloudify-4.6/complete"))) {
        return;
    }
    let program = python_program("cloudify-4.6", "cfy");
    let test = TestCluster::minimal(3).await;
    let home = test.dir().join("user");
    std::fs::create_dir(&home).unwrap();
    let cfy = Cfy { program, home };
    let port = test.cluster.rest_port().to_string();
    let ca = test.cluster.ca_file();
    let password = &test.cluster.admin().password;
    let connect = [
        "profiles",
        "use",
        "127.0.0.11",
        "-u",
        "admin",
        "-p",
        password.expose(),
        "-t",
        "default_tenant",
        "--ssl",
        "-c",
    ];
    let connect = [&connect[..], &[ca.to_str().unwrap(), "--rest-port", &port]].concat();
    cfy.assert_output(&test, true, &connect, &["Using manager 127.0.0.11"])
        .await;
    cfy.assert_output(&test, true, &["cluster", "status"], &["cluster ready"])
        .await;
    let start = [
        "cluster",
        "start",
        "--cluster-host-ip",
        "127.0.0.11",
        "--cluster-node-name",
        "node1",
    ];
    cfy.assert_output(&test, false, &start, &["already part"]).await;
    let all = ["node1", "node2", "node3", "127.0.0.13", "leader", "replica", "OK"];
    cfy.assert_output(&test, true, &["cluster", "nodes", "list"], &all)
        .await;
    cfy.assert_output(
        &test,
        true,
        &["cluster", "nodes", "get", "node2"],
        &["node2", "127.0.0.12", "OK"],
    )
    .await;
    cfy.assert_output(
        &test,
        true,
        &["cluster", "update-profile"],
        &["up to date with 3 nodes"],
    )
    .await;
    check_snapshot_commands(&test, &cfy).await;
    let leader = test.leader(1).await.unwrap();
    // The profile's node is not removed, because the command line would then have to discover the other nodes.
    let next = if leader == 1 { "node2" } else { "node1" };
    let other = if leader == 3 { "node2" } else { "node3" };
    cfy.assert_output(
        &test,
        true,
        &["cluster", "set-active", next],
        &["set as the new active node"],
    )
    .await;
    cfy.assert_output(&test, false, &["cluster", "set-active", "node9"], &["not a member"])
        .await;
    if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
        test.fail(&error);
    }
    let remove_active = ["cluster", "nodes", "remove", next];
    cfy.assert_output(&test, false, &remove_active, &["active node"]).await;
    cfy.assert_output(
        &test,
        true,
        &["cluster", "nodes", "remove", other],
        &["removed successfully"],
    )
    .await;
    let (_, nodes) = cfy.run(&["cluster", "nodes", "list"]).await;
    assert!(nodes.contains(next) && !nodes.contains(other), "{nodes}");
}
