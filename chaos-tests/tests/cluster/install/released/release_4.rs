//! Data stored by version 0.4 (commit 6fc64337), which added webhooks, deletion protection and encrypted backups.

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Api, TestCluster};
use conclave_types::CLUSTER_VERSION;
use serde_json::json;

use super::facts::open_and_check;
use super::release_3::{check_additions, restore_recorded_backup};
use crate::install::rollback::wait_for_upgrade;

/// The loopback address in the URL of the stored webhook.
const WEBHOOK_ADDRESS: &str = "127.0.0.169:18099";

#[tokio::test(flavor = "multi_thread")]
async fn stored_data_is_complete_and_usable() {
    if !super::can_open_releases() {
        return;
    }
    let test = open_and_check_additions(4).await;
    check_removed_setting_gives_no_consent(&test).await;
}

/// Checks the data of a release up to the kinds that release 4 added, and waits until the upgrade is finalized.
pub(super) async fn open_and_check_additions(release: u8) -> TestCluster {
    let receiver = Receiver::start_at(WEBHOOK_ADDRESS);
    let test = open_and_check(release, serde_json::Map::new()).await;
    check_additions(&test).await;

    let uninstall = json!({"deployment_id": "protected", "workflow_id": "uninstall"});
    let api = test.api(3);
    api.assert_rejected("POST /executions", uninstall, &["deletion_protected_error"])
        .await;

    let blue = Api(test.client(3).in_tenant("blue"));
    blue.send("POST /webhooks/kept/test", json!({})).await;
    receiver
        .wait_for("test")
        .await
        .assert_signed("secret of the released webhook");
    wait_for_upgrade(&test, "cluster_version", json!(CLUSTER_VERSION)).await;
    test
}

#[tokio::test(flavor = "multi_thread")]
async fn its_backup_is_restored_on_a_new_machine() {
    restore_recorded_backup(4).await;
}

/// A migration stores `reinstall_on_update_failure` in the data of this release. No version since 0.7 reads it.
async fn check_removed_setting_gives_no_consent(test: &TestCluster) {
    let stored = "SELECT value::text FROM settings WHERE name = 'reinstall_on_update_failure'";
    assert_eq!(test.database(3).run(stored).await.unwrap(), ["true"]);
    let api = test.api(3);
    let settings = api.get("/config").await.to_string();
    assert!(!settings.contains("reinstall_on_update_failure"), "{settings}");

    let blueprint = r##"
inputs: {size: {default: 1}}
node_templates:
  db:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        delete: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
        update:
          executor: central_deployment_agent
          implementation: "#!/bin/sh\n[ $size = 1 ]"
          max_retries: 0
          inputs: {size: {get_input: size}}
"##;
    api.deploy("unconsenting", blueprint, &[]).await;
    api.run("unconsenting", "install", json!({})).await;
    let request = "POST /deployment-updates/unconsenting/update/initiate";
    let update = api.send(request, json!({"inputs": {"size": 2}})).await;
    let failed = api.finish(&update["execution_id"]).await;
    assert!(failed["error"].to_string().contains("not reinstalled"), "{failed}");
}
