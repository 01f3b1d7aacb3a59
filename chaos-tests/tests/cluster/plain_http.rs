//! What programs ask for that are none of Cloudify's clients.

use conclave_chaos_tests::{TestCluster, database_only};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn uploads_keep_out_of_the_cluster_and_changes_outlive_a_node() {
    let mut config = database_only();
    config.insert("uploads".into(), json!({"allowed_addresses": ["127.0.0.98"]}));
    TestCluster::three_with(config).await.run_client("plain_http.py");
}
