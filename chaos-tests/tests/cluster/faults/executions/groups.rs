//! Execution groups while a node is killed.

use conclave_chaos_tests::TestCluster;

use crate::api::execution_groups::check_execution_groups;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `failover` and the tests of `workflow` cover the takeover"]
async fn execution_group_survives_node_loss() {
    check_execution_groups(TestCluster::minimal(3).await).await;
}
