//! Data stored by release 2 (commit 45018a3).

use conclave_chaos_tests::database_only;
use serde_json::{Map, Value};

use super::facts::open_and_check;

#[tokio::test(flavor = "multi_thread")]
async fn stored_data_is_complete_and_usable() {
    check(database_only()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test of release 4 starts complete nodes"]
async fn complete_nodes_start_on_the_stored_data() {
    check(Map::new()).await;
}

async fn check(config: Map<String, Value>) {
    if !super::can_open_releases() {
        return;
    }
    open_and_check(2, config).await;
}
