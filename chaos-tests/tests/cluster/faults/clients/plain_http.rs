//! Requests from generic HTTP clients, as opposed to Cloudify's clients.

use conclave_chaos_tests::{TestCluster, database_only};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn url_uploads_cannot_reach_the_cluster_and_writes_survive_node_loss() {
    let mut config = database_only();
    config.insert("uploads".into(), json!({"allowed_addresses": ["127.0.0.98"]}));
    TestCluster::three_with(config).await.run_client("plain_http.py");
}
