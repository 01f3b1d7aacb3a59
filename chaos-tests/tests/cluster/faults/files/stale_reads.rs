//! The file server of a node that is cut off returns no old file (docs/reference/rest-api.md#reads).

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::hosts::on_three_hosts;
use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The time for which the requests can only be answered from the old copy.
const REMAINING_PARTITION: Duration = Duration::from_secs(1);

fn put(test: &TestCluster, node: u8, name: &str, content: &str) {
    let source = test.dir().join("source");
    std::fs::write(&source, content).unwrap();
    let path = format!("global-resources/{name}");
    let stored = test.conclave(node, &["files", "put", source.to_str().unwrap(), &path]);
    stored.unwrap_or_else(|error| test.fail(&error));
}

/// Returns the body of the response, or `None` if the node reports that it is unavailable.
async fn read(test: &TestCluster, node: u8, name: &str) -> Option<String> {
    let path = format!("/resources/global-resources/{name}");
    let client = test.client(node);
    let response = client.call_raw("GET", &path, Bytes::new(), TIMEOUT).await.ok()?;
    (response.status != 503).then(|| String::from_utf8_lossy(&response.body).into_owned())
}

#[test]
fn a_node_without_its_raft_port_serves_no_old_file() {
    on_three_hosts(json!({}), async |test, hosts| {
        let leader = wait_for("a leader", TIMEOUT, || test.leader(1)).await;
        let follower = leader % 3 + 1;
        put(test, leader, "changed", "old");
        assert_eq!(
            wait_for("the file", TIMEOUT, || read(test, follower, "changed")).await,
            "old"
        );

        hosts.block(follower, "input", "tcp dport 8300");
        put(test, leader, "changed", "new");
        put(test, leader, "added", "new");
        let heal = async {
            tokio::time::sleep(REMAINING_PARTITION).await;
            hosts.unblock(follower);
        };
        let changed = wait_for("the changed file", TIMEOUT, || read(test, follower, "changed"));
        let added = wait_for("the added file", TIMEOUT, || read(test, follower, "added"));
        let (changed, added, ()) = tokio::join!(changed, added, heal);
        assert_eq!([changed, added], ["new", "new"]);
    });
}
