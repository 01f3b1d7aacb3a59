//! The unmodified py-consul client against each node.

use conclave_chaos_tests::TestCluster;

use crate::faults::clients::consul::{Script, python};

#[tokio::test(flavor = "multi_thread")]
async fn py_consul_works_against_every_node() {
    let python = python();
    let test = TestCluster::in_process(3).await;
    Script::start(&python, &test, "calls").wait_for_success(&test).await;
}
