//! Tests of multi-node behaviour, leader failure, events and metrics.

use std::time::{Duration, Instant};

use conclave_testkit::wait_until_async;
use serde_json::{Value, json};

use crate::support::{Client, Cluster, DEADLINE, wait_for_response};

/// Retries a write until it succeeds and returns the elapsed time.
async fn write_with_retry(client: &Client, key: &str) -> Duration {
    let started = Instant::now();
    loop {
        if let Ok(response) = client.try_send("PUT", &format!("/v1/kv/{key}"), b"x").await
            && response.status == 200
        {
            return started.elapsed();
        }
        assert!(started.elapsed() < DEADLINE, "timed out waiting for a write to succeed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_requests_and_cluster_survives_leader_loss() {
    let mut cluster = Cluster::with_nodes(3).await;
    let clients: Vec<Client> = cluster.nodes.iter().map(crate::support::Node::client).collect();
    for (number, client) in clients.iter().enumerate() {
        assert!(client.write(&format!("/v1/kv/n{number}"), "x").await);
        for reader in &clients {
            assert_eq!(
                reader.get(&format!("/v1/kv/n{number}")).await.status,
                200,
                "acknowledged writes are seen"
            );
        }
        assert_eq!(client.get("/v1/status/peers").await.json().as_array().unwrap().len(), 3);
        assert_eq!(client.get("/v1/operator/autopilot/health").await.status, 200);
        let configuration = client.get("/v1/operator/raft/configuration").await.json();
        let leaders = configuration["Servers"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|server| server["Leader"] == json!(true));
        assert_eq!(leaders.count(), 1);
        let agent_self = client.get("/v1/agent/self").await.json();
        assert_eq!(agent_self["Config"]["NodeName"], json!(format!("node{}", number + 1)));
        assert!(
            agent_self["Stats"]["raft"]
                .as_object()
                .unwrap()
                .values()
                .all(serde_json::Value::is_string)
        );
    }
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let survivor = &clients[follower];
    let session = survivor
        .create_session(r#"{"TTL": "2s", "Checks": [], "Behavior": "delete"}"#)
        .await;
    assert!(survivor.write(&format!("/v1/kv/leader?acquire={session}"), "me").await);
    let index = survivor.get("/v1/kv/leader").await.index();
    let watching = {
        let client = survivor.clone();
        let path = format!("/v1/kv/leader?index={index}&wait=30s");
        tokio::runtime::Handle::current().spawn(async move { client.get(&path).await })
    };
    for _ in 0..3 {
        assert_eq!(
            survivor.put(&format!("/v1/session/renew/{session}"), "").await.status,
            200
        );
    }
    cluster.nodes[leader].kill();
    assert_eq!(
        survivor.get("/v1/kv/leader?stale").await.status,
        200,
        "stale reads work without a leader"
    );
    let gap = write_with_retry(survivor, "after").await;
    eprintln!("first write {gap:?} after the loss of the leader");
    let renewed = Instant::now();
    assert_eq!(
        survivor.put(&format!("/v1/session/renew/{session}"), "").await.status,
        200
    );
    let woken = watching.await.unwrap();
    assert_eq!(
        woken.status, 404,
        "the watcher outlived the leader and saw the session end"
    );
    assert!(
        renewed.elapsed() >= Duration::from_millis(1900),
        "{:?}",
        renewed.elapsed()
    );
    let dead = format!("node{}", leader + 1);
    wait_for_response(
        survivor,
        &format!("/v1/health/node/{dead}"),
        "the node's critical status",
        |response| response.json()[0]["Status"] == json!("critical"),
    )
    .await;
    wait_for_response(
        survivor,
        "/v1/operator/autopilot/health",
        "the unhealthy autopilot status",
        |response| response.status == 429,
    )
    .await;

    // A second failure leaves a minority. The node reports that immediately, and stale reads still work.
    let third = (0..3).find(|number| *number != leader && *number != follower).unwrap();
    cluster.nodes[third].kill();
    wait_until_async("the loss of quorum", || {
        !cluster.nodes[follower].consensus.leadership().borrow().has_quorum
    })
    .await;
    wait_for_response(survivor, "/v1/kv/after", "the rejection of reads", |response| {
        response.status == 500 && response.text() == "No cluster leader"
    })
    .await;
    let rejected = survivor.put("/v1/kv/x", "").await;
    assert_eq!((rejected.status, rejected.text().as_str()), (500, "No cluster leader"));
    let stale = survivor.get("/v1/kv/after?stale").await;
    assert_eq!((stale.status, stale.header("x-consul-knownleader")), (200, "false"));
    assert_eq!(survivor.get("/v1/status/leader").await.text(), "\"\"");
    let ready = survivor.get("/health/ready").await;
    assert_eq!(ready.status, 503);
    let causes = ready.json()["causes"].clone();
    let cut_off = causes
        .as_array()
        .unwrap()
        .iter()
        .find(|cause| cause["why"].as_str().unwrap().contains("no quorum"))
        .unwrap();
    assert!(cut_off["since"].is_string(), "{cut_off}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_and_metrics_reflect_cluster_activity() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    let text = client.get("/metrics").await.text();
    for line in [
        "conclave_raft_role{role=\"leader\"} 1",
        "conclave_node_alive{node=\"node1\"} 1",
        "conclave_kv_keys 0",
    ] {
        assert!(text.lines().any(|actual| actual == line), "{line} is not in\n{text}");
    }
    assert_eq!(
        client.get("/v1/agent/metrics").await.json()["Gauges"][0]["Labels"],
        json!({})
    );
    client.put("/v1/kv/counted", "1").await;
    let page = client.get("/v1/agent/metrics?format=prometheus").await.text();
    for line in [
        "consul_raft_state_leader 1",
        "consul_raft_commitTime_count 1",
        "consul_kvs_apply_count 1",
        "consul_txn_apply_count 0",
        "consul_session_apply_count 0",
    ] {
        assert!(page.lines().any(|actual| actual == line), "{line} is not in\n{page}");
    }
    for path in ["/metrics", "/v1/agent/metrics?format=prometheus"] {
        let page = client.get(path).await.text();
        for name in ["consul_raft_leader_dispatchLog", "consul_raft_fsm_apply"] {
            let count = metric_value(&page, &format!("{name}_count"));
            let sum = metric_value(&page, &format!("{name}_sum"));
            assert!(count >= 1.0 && sum > 0.0, "{path}: {name} {count} {sum}");
        }
        for name in ["appendEntries_rpc", "heartbeat"] {
            let name = format!("consul_raft_replication_{name}_count");
            assert_eq!(
                metric_value(&page, &name),
                0.0,
                "{path}: {name}: there is no other member"
            );
        }
    }
    let samples = client.get("/v1/agent/metrics").await.json();
    let applied = samples["Samples"].as_array().unwrap().iter();
    let mut applied = applied.filter(|sample| sample["Name"] == "consul.raft.fsm.apply");
    assert!(applied.next().unwrap()["Sum"].as_f64() > Some(0.0), "{samples}");
    assert_eq!(
        (
            client.get("/health/live").await.status,
            client.get("/health/leader").await.status
        ),
        (200, 200)
    );
    // A client that connects later receives the earlier events. The node may learn its voters before its leader.
    client.read_stream_until("/v1/cluster/events", "event: voters").await;
    let events = client
        .read_stream_until("/v1/cluster/events", "is the leader in term")
        .await;
    assert!(events.contains("event: leader"), "{events}");
    let setting = conclave_cluster_state::Command::PutSetting {
        key: "colour".into(),
        value: "secret".into(),
    };
    cluster.nodes[0].consensus.propose(setting).await.unwrap();
    let events = client.read_stream_until("/v1/cluster/events", "colour").await;
    assert!(
        events.contains("event: setting") && !events.contains("secret"),
        "{events}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_public_event_stream_says_nothing_about_the_catalog() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    for status in ["passing", "critical"] {
        let check = serde_json::json!({"name": "payroll-check", "status": status, "serviceid": "payroll"});
        let body = serde_json::json!({
            "node": "payroll-host", "address": "192.0.2.5", "service": {"service": "payroll"}, "check": check,
        });
        assert_eq!(
            client.put("/v1/catalog/register", body.to_string()).await.text(),
            "true"
        );
        // The setting's event proves that the feed has seen the registration.
        let key = format!("after-{status}");
        let setting = conclave_cluster_state::Command::PutSetting {
            key: key.clone(),
            value: "1".into(),
        };
        cluster.nodes[0].consensus.propose(setting).await.unwrap();
        client.read_stream_until("/v1/cluster/events", &key).await;
    }
    let events = client.read_stream_until("/v1/cluster/events", "after-critical").await;
    assert!(!events.contains("payroll"), "{events}");
}

/// Returns the value of an unlabelled metric on a metrics page.
fn metric_value(page: &str, name: &str) -> f64 {
    let line = page.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_else(|| panic!("{name} is not in\n{page}"))
        .trim()
        .parse()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_step_timings_are_recorded_on_leader_and_follower() {
    let cluster = Cluster::with_nodes(3).await;
    let leader = cluster.leader();
    let client = cluster.nodes[leader].client();
    let names = [
        "consul_raft_leader_dispatchLog",
        "consul_raft_replication_appendEntries_rpc",
        "consul_raft_replication_heartbeat",
        "consul_raft_fsm_apply",
    ];
    let metric_values = |page: &str, kind: &str| names.map(|name| metric_value(page, &format!("{name}_{kind}")));
    let before = metric_values(&client.get("/metrics").await.text(), "count");
    for number in 0..20 {
        assert!(client.write(&format!("/v1/kv/k{number}"), "v").await);
    }
    // Heartbeats are sent automatically. The followers can commit an entry before the leader has flushed it.
    let increases = [20.0, 20.0, 1.0, 20.0];
    let response = wait_for_response(&client, "/metrics", "20 writes and a heartbeat", |response| {
        let counts = metric_values(&response.text(), "count");
        (0..names.len()).all(|position| counts[position] >= before[position] + increases[position])
    })
    .await;
    let page = response.text();
    let after = metric_values(&page, "count");
    let sums = metric_values(&page, "sum");
    // A mean of zero, or of a minute or more, indicates that the step was not measured correctly.
    for (position, name) in names.iter().enumerate() {
        let mean = sums[position] / after[position];
        assert!(mean > 0.0 && mean < 60_000.0, "{name}: {mean} ms");
    }
    let follower = cluster.nodes.iter().find(|node| !node.is_leader()).unwrap();
    let response = wait_for_response(&follower.client(), "/metrics", "an applied entry", |response| {
        metric_values(&response.text(), "count")[3] >= 1.0
    })
    .await;
    let [dispatched, ..] = metric_values(&response.text(), "count");
    assert!(
        dispatched < after[0],
        "only the leader dispatches entries: {dispatched}"
    );
}

/// Returns the entry of a node in the Raft configuration. `position` is its index in [`Cluster::nodes`].
async fn raft_server(client: &Client, position: usize) -> Option<Value> {
    let configuration = client.get("/v1/operator/raft/configuration").await.json();
    let name = format!("node{}", position + 1);
    let servers = configuration["Servers"].as_array().unwrap();
    servers.iter().find(|server| server["Node"] == name).cloned()
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_transfers_leadership_and_removes_a_peer_only_if_a_quorum_remains() {
    let mut cluster = Cluster::with_nodes(3).await;
    let old_leader = cluster.leader();
    let new_leader = (old_leader + 1) % 3;
    let follower = (old_leader + 2) % 3;
    let client = cluster.nodes[new_leader].client();

    let target = raft_server(&client, new_leader).await.unwrap();
    let transfer = format!(
        "/v1/operator/raft/transfer-leader?id={}",
        target["ID"].as_str().unwrap()
    );
    let rejected = client.send("POST", &transfer, "").await;
    assert_eq!(rejected.status, 500, "{rejected:?}");
    assert!(rejected.text().contains("request to the leader"), "{rejected:?}");
    let transferred = cluster.nodes[old_leader].client().send("POST", &transfer, "").await;
    assert_eq!(transferred.json(), json!({"Success": true}));
    wait_until_async("the leadership transfer", || cluster.nodes[new_leader].is_leader()).await;

    let live_server = raft_server(&client, follower).await.unwrap();
    let dead_server = raft_server(&client, old_leader).await.unwrap();
    cluster.nodes[old_leader].kill();
    let health = format!("/v1/health/node/node{}", old_leader + 1);
    wait_for_response(&client, &health, "the node's critical status", |response| {
        response.status == 200 && response.json()[0]["Status"] == "critical"
    })
    .await;

    // Without the live follower, only one of the two remaining voters would be alive.
    let remove_live = format!("/v1/operator/raft/peer?id={}", live_server["ID"].as_str().unwrap());
    let rejected = client.send("DELETE", &remove_live, "").await;
    assert_eq!(rejected.status, 500, "{rejected:?}");
    assert!(rejected.text().contains("would have no quorum"), "{rejected:?}");

    let remove_dead = format!(
        "/v1/operator/raft/peer?address={}",
        dead_server["Address"].as_str().unwrap()
    );
    let removed = client.send("DELETE", &remove_dead, "").await;
    assert_eq!(removed.status, 200, "{removed:?}");
    assert_eq!(raft_server(&client, old_leader).await, None);
    assert!(raft_server(&client, follower).await.is_some());
    write_with_retry(&client, "after").await;
}
