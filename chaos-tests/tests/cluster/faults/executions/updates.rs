//! Deployment updates while a node is killed.

use conclave_chaos_tests::TestCluster;

use crate::api::updates::check_updates;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `failover` and the tests of `workflow` cover the takeover"]
async fn deployment_update_survives_node_loss() {
    check_updates(TestCluster::minimal(3).await).await;
}
