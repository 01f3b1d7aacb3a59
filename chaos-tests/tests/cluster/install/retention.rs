//! A node applies its retention settings. The tests of `conclave-store` cover what is kept.

use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::json;

use super::upgrades::start;

const TIMEOUT: Duration = Duration::from_secs(120);
const MAKE_OLD: &str = "
    UPDATE executions SET created_at = created_at - interval '40 days', ended_at = ended_at - interval '40 days';
    UPDATE audit_log SET created_at = created_at - interval '40 days'";

#[tokio::test(flavor = "multi_thread")]
async fn old_executions_are_deleted_and_what_has_no_setting_is_kept() {
    let test = TestCluster::minimal(1).await;
    let api = test.api(1);
    api.deploy("app", "node_templates: {a: {type: cloudify.nodes.Root}}", &[])
        .await;
    for workflow in ["install", "uninstall", "install", "uninstall", "install"] {
        api.run("app", workflow, json!({})).await;
    }
    let health = api.get("/deployments/app").await["deployment_status"].take();
    let audited = api.list("/audit?creator_name=admin").await.len();
    test.database(1).run(MAKE_OLD).await.unwrap();
    test.stop(1).await;
    test.configure(1, "retention: {executions_days: 30}\n");
    start(&test, 1).await;

    let path = "/executions?deployment_id=app&_sort=created_at";
    let kept = ["create_deployment_environment", "uninstall", "install"];
    wait_for("the deletion of old executions", TIMEOUT, || async {
        (api.column(path, "workflow_id").await == kept).then_some(())
    })
    .await;
    assert_eq!(api.get(path).await["metadata"]["pagination"]["total"], kept.len());
    assert_eq!(api.get("/deployments/app").await["deployment_status"], health);
    // A pass handles the audit log before the executions.
    assert_eq!(api.list("/audit?creator_name=admin").await.len(), audited);
    api.run("app", "uninstall", json!({})).await;
}
