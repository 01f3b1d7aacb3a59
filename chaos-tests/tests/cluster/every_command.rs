//! All that `cfy` can ask a cluster for.

use conclave_chaos_tests::{TestCluster, pack_plugin};

#[tokio::test(flavor = "multi_thread")]
async fn is_answered_as_the_page_says() {
    let test = TestCluster::minimal(3).await;
    let (wagon, _) = pack_plugin(&test.cluster.ca_file().with_file_name("commands"), "1.0.0");
    assert!(wagon.is_file());
    test.run_client("every_command.py");
}
