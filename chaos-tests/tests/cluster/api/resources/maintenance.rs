//! Maintenance mode and the audit log.

use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster};
use serde_json::{Value, json};

/// Lists the blueprints with the header that bypasses maintenance mode, and returns the response body.
fn list_blueprints_with_bypass(test: &TestCluster, username: &str, password: &str) -> Value {
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--user", &format!("{username}:{password}")])
        .args(["--header", "Tenant: default_tenant"])
        .args(["--header", "X-BYPASS-MAINTENANCE: true"])
        .arg("--cacert")
        .arg(test.cluster.ca_file())
        .arg(format!("{}/api/v3.1/blueprints", test.cluster.node(2).rest))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_mode_applies_to_every_node() {
    let test = TestCluster::in_process(2).await;
    let cfy = Cfy::admin(&test, "user1", 1);
    let other = Cfy::admin(&test, "user2", 2);
    test.api(1).upload("garden", "node_templates: {}", &[]).await;
    let user = json!({"username": "ada", "password": "ada-password", "role": "default"});
    test.api(1).send("PUT /users", user).await;
    let membership = json!({"username": "ada", "tenant_name": "default_tenant", "role": "manager"});
    test.api(1).send("PUT /tenants/users", membership).await;

    cfy.assert_output(&["maintenance-mode", "activate"], &["Entering maintenance mode"]);
    other.assert_fails(&["blueprints", "list"], "maintenance mode");
    cfy.assert_output(&["maintenance-mode", "status"], &["activated", "admin"]);

    // Only an administrator can bypass maintenance mode. The manager of a tenant cannot.
    let admin = test.cluster.admin();
    let served = list_blueprints_with_bypass(&test, &admin.username, admin.password.expose());
    assert_eq!(served["items"][0]["id"], "garden", "{served}");
    let rejected = list_blueprints_with_bypass(&test, "ada", "ada-password");
    assert_eq!(rejected["error_code"], "maintenance_mode_active", "{rejected}");

    other.assert_output(&["maintenance-mode", "deactivate"], &["maintenance mode"]);
    cfy.assert_output(&["blueprints", "delete", "garden"], &["Blueprint deleted"]);
    cfy.assert_output(&["auditlog", "list"], &["default_tenant:blueprints:garden", "delete"]);
    cfy.assert_output(&["agents", "list"], &["install_method"]);
}
