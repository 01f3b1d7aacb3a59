//! Cluster lifecycle commands: switchover, certificate rotation, join tokens, removing a node and leaving the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use conclave_chaos_tests::{TestCluster, call, wait_for};
use conclave_localcluster::RestClient;
use conclave_runtime::Tasks;
use serde_json::Value;

/// The pause between requests. It is much shorter than a switchover, so every switchover still meets requests.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(60);

fn cluster_command(test: &TestCluster, number: u8, arguments: &[&str]) -> Result<Value, String> {
    let arguments: Vec<&str> = std::iter::once("cluster").chain(arguments.iter().copied()).collect();
    test.conclave(number, &arguments)
}

/// The results of a client that wrote continuously.
struct WriteStats {
    acknowledged: usize,
    failed: Vec<String>,
    slowest: Duration,
}

async fn write_continuously(
    client: RestClient,
    prefix: &str,
    stop: Arc<AtomicBool>,
    responses: Arc<AtomicUsize>,
) -> WriteStats {
    let mut stats = WriteStats {
        acknowledged: 0,
        failed: Vec::new(),
        slowest: Duration::ZERO,
    };
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let started_at = Instant::now();
        let path = format!("/api/v3.1/tenants/{prefix}{number}");
        match call(&client, "POST", &path, Value::Null).await {
            Ok(_) => stats.acknowledged += 1,
            Err(error) => stats.failed.push(error),
        }
        responses.fetch_add(1, Ordering::Relaxed);
        stats.slowest = stats.slowest.max(started_at.elapsed());
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    stats
}

/// Waits until each writer has received another response. On a slow machine, one request could otherwise wait through
/// several switchovers and reach its timeout.
async fn wait_for_responses(responses: &[Arc<AtomicUsize>]) {
    for count in responses {
        let before = count.load(Ordering::Relaxed);
        let has_grown = || async { (count.load(Ordering::Relaxed) > before).then_some(()) };
        wait_for("a response to a writer", TIMEOUT, has_grown).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_causes_no_failed_requests() {
    let test = TestCluster::minimal(3).await;
    let tasks = Tasks::new("test");
    let stop = Arc::new(AtomicBool::new(false));
    let responses: [Arc<AtomicUsize>; 3] = Default::default();
    let writers: Vec<_> = (1..=3u8)
        .map(|number| {
            let client = test.client(number);
            let stop = Arc::clone(&stop);
            let responses = Arc::clone(&responses[usize::from(number) - 1]);
            tasks.spawn("writer", async move {
                write_continuously(client, &format!("from{number}-"), stop, responses).await
            })
        })
        .collect();
    // The switchovers do not wait for a healthy cluster, so a former primary may still be restarting as a standby.
    for name in ["node2", "node1", "node3", "node1", "node1"] {
        let moved = cluster_command(&test, 1, &["set-active", name]).unwrap_or_else(|error| test.fail(&error));
        eprintln!("set-active {name}: {} ms", moved["milliseconds"]);
        let nodes = cluster_command(&test, 2, &["nodes"]).unwrap();
        let node = nodes["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|node| node["name"] == name);
        let node = node.unwrap();
        assert_eq!(
            (node["raft"].as_str(), node["database"].as_str()),
            (Some("leader"), Some("primary"))
        );
        wait_for_responses(&responses).await;
    }
    if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
        test.fail(&error);
    }
    // A switchover to a standby that is restarting succeeds once the standby is back.
    test.cluster.postmaster(2).unwrap().kill().await.unwrap();
    cluster_command(&test, 1, &["set-active", "node2"]).unwrap_or_else(|error| test.fail(&error));
    if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
        test.fail(&error);
    }
    cluster_command(&test, 3, &["certificates", "rotate"]).unwrap();
    for number in 1..=3 {
        let node_file = test.cluster.node(number).data_dir.join("identity/node.json");
        wait_for("a renewed certificate", TIMEOUT, || async {
            let node_file: Value = serde_json::from_slice(&std::fs::read(&node_file).unwrap()).unwrap();
            (node_file["generation"] == 1).then_some(())
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        let stats = writer.join().await.unwrap();
        eprintln!(
            "{} writes, the slowest took {} ms",
            stats.acknowledged,
            stats.slowest.as_millis()
        );
        if stats.acknowledged < 10 || !stats.failed.is_empty() {
            test.fail(&format!(
                "{} acknowledged, failed: {:?}",
                stats.acknowledged, stats.failed
            ));
        }
    }
    if let Err(error) = test.cluster.wait_healthy(2, TIMEOUT).await {
        test.fail(&error);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_be_removed_or_leave() {
    let test = TestCluster::minimal(3).await;
    let created = cluster_command(&test, 1, &["join-token", "create"]).unwrap();
    let id = created["token"].as_str().unwrap().split('.').next().unwrap().to_owned();
    let listed = cluster_command(&test, 2, &["join-token", "list"]).unwrap();
    assert_eq!(listed["tokens"][0]["id"], id.as_str(), "{listed}");
    cluster_command(&test, 2, &["join-token", "revoke", &id]).unwrap();
    assert_eq!(
        cluster_command(&test, 1, &["join-token", "list"]).unwrap()["tokens"],
        serde_json::json!([])
    );
    let second_revoke = cluster_command(&test, 2, &["join-token", "revoke", &id]).unwrap();
    assert_eq!(second_revoke["changed"], false);

    let unknown_node = cluster_command(&test, 1, &["remove", "node9"]).unwrap_err();
    assert!(unknown_node.contains("node1, node2, node3"), "{unknown_node}");
    let primary = cluster_command(&test, 2, &["remove", "node1"]).unwrap_err();
    assert!(primary.contains("set-active"), "{primary}");
    assert!(primary.contains("cannot remove node1"), "{primary}");
    // When the active node leaves, another node takes over first.
    let kept = test.cluster.node(1).data_dir.join("postgres/uncertain-writes");
    std::fs::create_dir(&kept).unwrap();
    std::fs::write(kept.join("log"), "entries").unwrap();
    let left = cluster_command(&test, 1, &["leave"]).unwrap_or_else(|error| test.fail(&error));
    assert!(left.to_string().contains("uncertain-writes"), "{left}");
    wait_for("the manager that left to exit", TIMEOUT, || async {
        test.cluster.manager(1).is_none().then_some(())
    })
    .await;
    let rejected = cluster_command(&test, 1, &["nodes"]).unwrap_err();
    assert!(rejected.contains("timed out waiting for a leader"), "{rejected}");
    let (active, other) = match test.leader(2).await {
        Some(2) => (2, "node3"),
        _ => (3, "node2"),
    };
    let client = test.client(active);
    wait_for("a write with two nodes", TIMEOUT, || async {
        call(&client, "POST", "/api/v3.1/tenants/two", Value::Null).await.ok()
    })
    .await;
    wait_for("the other node to be removed", TIMEOUT, || async {
        cluster_command(&test, active, &["remove", other]).ok()
    })
    .await;
    let number = if active == 2 { 3 } else { 2 };
    wait_for("the removed node's manager to exit", TIMEOUT, || async {
        test.cluster.manager(number).is_none().then_some(())
    })
    .await;
    wait_for("a write on the last node", TIMEOUT, || async {
        call(&client, "POST", "/api/v3.1/tenants/alone", Value::Null).await.ok()
    })
    .await;
    let nodes = cluster_command(&test, active, &["nodes"]).unwrap();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1);
    let last = cluster_command(&test, active, &["leave"]).unwrap_err();
    assert!(last.contains("no other node can take over"), "{last}");
}
