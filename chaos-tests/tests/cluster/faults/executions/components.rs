//! A parent deployment whose manager is killed while its component installs.

use conclave_chaos_tests::TestCluster;

use crate::api::composition::{TIMEOUT, deployments, installs, start_gated};

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_manager_creates_no_second_child_or_execution() {
    check_takeover(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above resumes the parent and its child on one node"]
async fn a_failover_creates_no_second_child_or_execution() {
    check_takeover(3).await;
}

async fn check_takeover(nodes: u8) {
    let test = TestCluster::minimal(nodes).await;
    let gate = test.dir().join("gate");
    let execution = start_gated(&test.api(1), &gate).await;
    // Whichever manager runs the parent, it is among these.
    for node in 1..=nodes {
        test.cluster.manager(node).unwrap().kill().await.unwrap();
        test.cluster.start(node).await.unwrap();
        test.cluster
            .wait_healthy(node, TIMEOUT)
            .await
            .unwrap_or_else(|error| test.fail(&error));
    }
    std::fs::write(gate, "").unwrap();
    let api = test.api(1);
    api.succeed(&execution["id"]).await;
    assert_eq!(deployments(&api).await, ["child", "parent"]);
    assert_eq!(installs(&api, "child").await.len(), 1);
}
