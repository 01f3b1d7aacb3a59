//! Failure detection: the liveness that nodes report for a peer that is suspended, killed and restarted.

use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use conclave_localcluster::Signal;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns node 1's view of node 3, and whether node 1 reports its links as healthy.
async fn peer_status(test: &TestCluster) -> Option<(Value, bool)> {
    let status = test.client(1).get_status("/v1/cluster/status").await.ok()?;
    let nodes = status["nodes"].as_array()?;
    let node = nodes.iter().find(|node| node["name"] == "node1")?;
    let links = &node["report"]["parts"]["links"];
    Some((links["details"]["node3"].clone(), links["healthy"].as_bool()?))
}

async fn wait_for_liveness(test: &TestCluster, liveness: &str) -> Value {
    wait_for(&format!("node 1 to report node 3 as {liveness}"), TIMEOUT, || async {
        let (peer, healthy) = peer_status(test).await?;
        (peer["verdict"] == liveness && healthy).then_some(peer)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `gossip` cover the verdicts"]
async fn peer_is_reported_as_alive_suspected_or_gone() {
    let test = TestCluster::minimal(3).await;
    let peer = wait_for_liveness(&test, "alive").await;
    assert_eq!(peer["hears_us"], true, "{peer}");
    assert!(peer["round_trip_us"].as_u64().unwrap() < 1_000_000, "{peer}");
    assert_eq!(peer["hears"], serde_json::json!([1, 2]), "{peer}");

    let manager = test.cluster.manager(3).unwrap();
    manager.signal(Signal::SIGSTOP);
    wait_for_liveness(&test, "suspected").await;
    manager.signal(Signal::SIGCONT);
    wait_for_liveness(&test, "alive").await;

    test.cluster.kill(3);
    wait_for_liveness(&test, "gone").await;
    test.assert_status_matches_loss_of(3).await;
    test.cluster.start(3).await.unwrap();
    wait_for_liveness(&test, "alive").await;
}
