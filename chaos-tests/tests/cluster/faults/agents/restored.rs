//! Agents of a cluster that was restored at another address.

use conclave_chaos_tests::hosts::address;
use conclave_chaos_tests::{Api, Quiet};
use conclave_localcluster::RestClient;
use serde_json::json;

use super::{TIMEOUT, Testbed, with_testbed};
use crate::faults::backup::{BackupDir, set_section};

const FIRINGS: &str = "/executions?workflow_id=execute_operation&deployment_id=app";

#[test]
#[ignore = "extended suite `full`; it needs two clusters and a host"]
fn a_host_is_watched_only_after_its_agent_has_reached_the_restored_cluster() {
    with_testbed(1, 2, async |testbed| check(testbed).await);
}

async fn wait_for_policy(api: &Api, state: &str) {
    let has_state = || async { (api.column("/deployments/app/policies", "state").await == [state]).then_some(()) };
    conclave_chaos_tests::wait_for(&format!("the policy to be {state}"), TIMEOUT, has_state).await;
}

async fn check(testbed: &Testbed) {
    let lost = &testbed.test;
    let backups = BackupDir::new();
    set_section(lost, 1, &backups.section(json!({})));
    lost.conclave(1, &["cluster", "restart", "--rolling"]).unwrap();
    testbed.upload("watched");
    let agent = json!({"install_method": "remote", "user": "deploy", "key": {"get_secret": "key"}, "heartbeat": 1});
    let install = testbed
        .install("watched", "app", json!({"ip": address(2), "agent": agent}))
        .await;
    testbed.assert_ends_with(&install, "terminated").await;
    wait_for_policy(&lost.api(1), "misconfigured").await;
    lost.conclave(1, &["backup", "create"]).unwrap();
    lost.cluster.down(false, &Quiet).await.unwrap();

    let new = lost.start_second_cluster(&testbed.hosts, 3).await;
    new.cluster.down(false, &Quiet).await.unwrap();
    let node = new.cluster.node(1);
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    set_section(&new, 1, &backups.section(json!({})));
    new.conclave(1, &["backup", "restore"]).unwrap();
    new.cluster.start(1).await.unwrap();
    let client = RestClient::new(&node.rest, &node.status, &lost.cluster.ca_file(), lost.cluster.admin());
    let api = Api(client.unwrap());
    let is_watching = || async {
        let status = api.0.get_status("/v1/cluster/status").await.ok()?;
        let parts = &status["nodes"][0]["report"]["parts"];
        (parts["metrics"]["details"]["watched"] == 1 && parts["broker"]["healthy"] == true).then_some(())
    };
    conclave_chaos_tests::wait_for("the restored cluster", TIMEOUT, is_watching).await;
    new.conclave(1, &["backup", "hold", "cancel", "--all"]).unwrap();
    new.conclave(1, &["backup", "hold", "release", "--all"]).unwrap();
    let start = json!({"deployment_id": "app", "workflow_id": "install_new_agents"});
    let refused = api.send("POST /executions", start).await;
    let result = conclave_chaos_tests::Scripted::finish(&api.0, refused["id"].as_str().unwrap()).await;
    assert!(
        !result.succeeded && result.log.contains("conclave backup claim"),
        "{result:?}"
    );
    let firings = api.list(FIRINGS).await.len();
    new.conclave(1, &["backup", "claim"]).unwrap();

    wait_for_policy(&api, "inactive").await;
    assert_eq!(api.column("/agents", "state").await, ["restored"]);
    assert_eq!(api.list(FIRINGS).await.len(), firings);

    // This is the workflow of `cfy agents install`.
    api.run("app", "install_new_agents", json!({})).await;
    assert_eq!(api.column("/agents", "state").await, ["started"]);
    wait_for_policy(&api, "misconfigured").await;
}
