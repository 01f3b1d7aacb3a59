//! An administrator creates users, groups and tenants with the unmodified `cfy`, and the test checks the resulting
//! permissions.

use conclave_chaos_tests::{Cfy, TestCluster, package_dir};
use conclave_testkit::wait_until;

#[tokio::test(flavor = "multi_thread")]
async fn users_get_the_permissions_that_an_administrator_assigns() {
    let test = TestCluster::in_process(3).await;
    let admin = Cfy::admin(&test, "admin", 1);
    let run_as_admin = |arguments: &[&str]| admin.assert_output(arguments, &[]);

    run_as_admin(&["tenants", "create", "north"]);
    run_as_admin(&["tenants", "create", "south"]);
    run_as_admin(&["users", "create", "anna", "-p", "secret1", "-t", "north", "-l", "user"]);
    run_as_admin(&["users", "create", "ben", "-p", "secret2"]);
    admin.assert_fails(&["users", "create", "Anna", "-p", "secret1"], "already exists");
    run_as_admin(&["tenants", "add-user", "ben", "-t", "north", "-r", "viewer"]);
    admin.assert_fails(&["tenants", "add-user", "ben", "-t", "nowhere", "-r", "user"], "404");

    // Users can log in to their tenant on any node.
    let log_in = |name: &str, password: &str, tenant: &str, node: u8| {
        Cfy::connect(
            &test,
            &format!("{name}-{tenant}-{node}"),
            node,
            &["-u", name, "-p", password, "-t", tenant],
        )
    };
    let blueprint = package_dir().join("../docs/examples/hello-world/blueprint.yaml");
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "hello"];
    log_in("anna", "secret1", "north", 2).assert_output(&upload, &["Blueprint uploaded"]);
    let ben = log_in("ben", "secret2", "north", 3);
    ben.assert_output(&["blueprints", "list"], &["hello"]);
    ben.assert_fails(&["blueprints", "delete", "hello"], "403");
    ben.assert_fails(&["users", "list"], "403");

    // Members of a group get its roles. Of these and a user's own role, the most privileged one applies.
    run_as_admin(&["user-groups", "create", "builders", "-r", "default"]);
    run_as_admin(&["user-groups", "add-user", "ben", "-g", "builders"]);
    run_as_admin(&["tenants", "add-user-group", "builders", "-t", "north", "-r", "manager"]);
    run_as_admin(&["tenants", "add-user-group", "builders", "-t", "south", "-r", "user"]);
    admin.assert_output(
        &["users", "get", "ben", "--get-data"],
        &["builders", "north", "viewer", "south"],
    );
    admin.assert_output(
        &["tenants", "get", "north", "--get-data"],
        &["builders", "anna", "manager"],
    );
    admin.assert_output(&["user-groups", "list", "--get-data"], &["builders", "ben", "south"]);
    ben.assert_output(&["tenants", "list"], &["north", "south", "Showing 2 of 2 tenants"]);
    ben.assert_output(&["blueprints", "delete", "hello"], &["Blueprint deleted"]);

    // Users can only change their own password, and a deactivated user cannot log in.
    ben.assert_output(
        &["users", "set-password", "ben", "-p", "secret3"],
        &["New password set"],
    );
    ben.assert_fails(&["users", "set-password", "anna", "-p", "secret3"], "401");
    let ben = log_in("ben", "secret3", "south", 1);
    ben.assert_fails(&["users", "set-password", "anna", "-p", "secret3"], "403");
    run_as_admin(&["users", "deactivate", "ben"]);
    admin.assert_output(&["users", "deactivate", "ben"], &["already inactive"]);
    ben.assert_fails(&["blueprints", "list"], "401");
    run_as_admin(&["users", "activate", "ben"]);
    ben.assert_output(&["blueprints", "list"], &["Showing 0 of 0"]);
    admin.assert_fails(&["users", "set-role", "ben", "-r", "user"], "not a valid system role");
    admin.assert_fails(&["users", "deactivate", "admin"], "first administrator");

    // Users, groups and tenants cannot be deleted while they are in use.
    admin.assert_fails(&["users", "delete", "ben"], "the group builders");
    admin.assert_fails(&["user-groups", "delete", "builders"], "remove them first");
    admin.assert_fails(&["tenants", "delete", "south"], "has users or groups");
    run_as_admin(&["tenants", "remove-user-group", "builders", "-t", "south"]);
    // A tenant's files are deleted with it, so that a new tenant with the same name cannot read them.
    let note = |number| {
        let node = test.cluster.node(number);
        node.data_dir.join("resources/tenant-resources/south/note")
    };
    std::fs::create_dir_all(note(1).parent().unwrap()).unwrap();
    std::fs::write(note(1), "secret").unwrap();
    wait_until("the note on another node", || note(2).exists());
    run_as_admin(&["tenants", "delete", "south"]);
    wait_until("the note is deleted", || !note(1).exists() && !note(2).exists());
    run_as_admin(&["tenants", "remove-user-group", "builders", "-t", "north"]);
    run_as_admin(&["user-groups", "remove-user", "ben", "-g", "builders"]);
    run_as_admin(&["user-groups", "delete", "builders"]);
    run_as_admin(&["tenants", "remove-user", "ben", "-t", "north"]);
    run_as_admin(&["users", "delete", "ben"]);
    ben.assert_fails(&["blueprints", "list"], "401");
}
