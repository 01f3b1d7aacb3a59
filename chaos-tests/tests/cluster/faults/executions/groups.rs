//! Execution groups while a node is killed.

use conclave_chaos_tests::TestCluster;

use crate::api::execution_groups::check_execution_groups;
use crate::api::rollouts::check_rollout_through_failovers;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `failover` and the tests of `workflow` cover the takeover"]
async fn execution_group_survives_node_loss() {
    check_execution_groups(TestCluster::minimal(3).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the lifetime test has rollouts too"]
async fn a_rollout_skips_and_repeats_no_deployment_through_failovers() {
    check_rollout_through_failovers(TestCluster::minimal(3).await).await;
}
