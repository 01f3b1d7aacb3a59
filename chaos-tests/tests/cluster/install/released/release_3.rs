//! Data stored by release 3 (commit 776fbdeb), which added working directories, components, drills and backups.

use super::facts::{open_and_check, run_workflow};

#[tokio::test(flavor = "multi_thread")]
async fn stored_data_is_complete_and_usable() {
    if !super::can_open_releases() {
        return;
    }
    let test = open_and_check(3, serde_json::Map::new()).await;
    let client = test.client(3);
    // The scripts of these deployments fail unless their working directories are complete.
    for deployment in ["stateful", "parent"] {
        run_workflow(&client, deployment, "uninstall").await;
    }
    for (path, expected) in [
        ("/v1/cluster/drills/1", "switchover"),
        ("/v1/cluster/history?after=0", "drill_finished"),
    ] {
        let response = client.get_status(path).await.unwrap().to_string();
        assert!(response.contains(expected), "{path}: {response}");
    }
    let verified = test.conclave(1, &["backup", "verify"]);
    verified.unwrap_or_else(|error| test.fail(&error));
}
