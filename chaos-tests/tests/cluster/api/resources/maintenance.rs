//! Maintenance mode and the audit log.

use conclave_chaos_tests::{Cfy, TestCluster};

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_mode_applies_to_every_node() {
    let test = TestCluster::in_process(2).await;
    let cfy = Cfy::admin(&test, "user1", 1);
    let other = Cfy::admin(&test, "user2", 2);
    test.api(1).upload("garden", "node_templates: {}", &[]).await;

    cfy.assert_output(&["maintenance-mode", "activate"], &["Entering maintenance mode"]);
    other.assert_fails(&["blueprints", "list"], "maintenance mode");
    cfy.assert_output(&["maintenance-mode", "status"], &["activated", "admin"]);
    other.assert_output(&["maintenance-mode", "deactivate"], &["maintenance mode"]);
    cfy.assert_output(&["blueprints", "delete", "garden"], &["Blueprint deleted"]);
    cfy.assert_output(&["auditlog", "list"], &["default_tenant:blueprints:garden", "delete"]);
    cfy.assert_output(&["agents", "list"], &["install_method"]);
}
