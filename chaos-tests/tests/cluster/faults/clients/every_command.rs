//! Runs every `cfy` command that sends requests to a cluster.

use conclave_chaos_tests::{TestCluster, pack_plugin};

#[tokio::test(flavor = "multi_thread")]
async fn cfy_commands_behave_as_documented() {
    let test = TestCluster::minimal(3).await;
    let (wagon, _) = pack_plugin(&test.cluster.ca_file().with_file_name("commands"), "1.0.0");
    assert!(wagon.is_file());
    test.run_client("every_command.py");
}
