//! Users, groups and tenants, as an administrator makes them with the unmodified `cfy`, and what each of them may do then.

use conclave_chaos_tests::{Cfy, TestCluster, package_dir};
use conclave_testkit::wait_until;

#[tokio::test(flavor = "multi_thread")]
async fn people_get_the_rights_that_an_administrator_gives_them() {
    let test = TestCluster::in_process(3).await;
    let admin = Cfy::admin(&test, "admin", 1);
    let done = |arguments: &[&str]| admin.shows(arguments, &[]);

    done(&["tenants", "create", "north"]);
    done(&["tenants", "create", "south"]);
    done(&["users", "create", "anna", "-p", "secret1", "-t", "north", "-l", "user"]);
    done(&["users", "create", "ben", "-p", "secret2"]);
    admin.refuses(&["users", "create", "Anna", "-p", "secret1"], "already exists");
    done(&["tenants", "add-user", "ben", "-t", "north", "-r", "viewer"]);
    admin.refuses(&["tenants", "add-user", "ben", "-t", "nowhere", "-r", "user"], "404");

    // Each in its tenant, by any node.
    let enter = |name: &str, password: &str, tenant: &str, node: u8| {
        Cfy::connect(
            &test,
            &format!("{name}-{tenant}-{node}"),
            node,
            &["-u", name, "-p", password, "-t", tenant],
        )
    };
    let blueprint = package_dir().join("../docs/examples/hello-world/blueprint.yaml");
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "hello"];
    enter("anna", "secret1", "north", 2).shows(&upload, &["Blueprint uploaded"]);
    let ben = enter("ben", "secret2", "north", 3);
    ben.shows(&["blueprints", "list"], &["hello"]);
    ben.refuses(&["blueprints", "delete", "hello"], "403");
    ben.refuses(&["users", "list"], "403");

    // A group gives its members its roles; together with one's own the strongest counts.
    done(&["user-groups", "create", "builders", "-r", "default"]);
    done(&["user-groups", "add-user", "ben", "-g", "builders"]);
    done(&["tenants", "add-user-group", "builders", "-t", "north", "-r", "manager"]);
    done(&["tenants", "add-user-group", "builders", "-t", "south", "-r", "user"]);
    admin.shows(
        &["users", "get", "ben", "--get-data"],
        &["builders", "north", "viewer", "south"],
    );
    admin.shows(
        &["tenants", "get", "north", "--get-data"],
        &["builders", "anna", "manager"],
    );
    admin.shows(&["user-groups", "list", "--get-data"], &["builders", "ben", "south"]);
    ben.shows(&["tenants", "list"], &["north", "south", "Showing 2 of 2 tenants"]);
    ben.shows(&["blueprints", "delete", "hello"], &["Blueprint deleted"]);

    // Passwords are one's own; who is deactivated stays outside.
    ben.shows(
        &["users", "set-password", "ben", "-p", "secret3"],
        &["New password set"],
    );
    ben.refuses(&["users", "set-password", "anna", "-p", "secret3"], "401");
    let ben = enter("ben", "secret3", "south", 1);
    ben.refuses(&["users", "set-password", "anna", "-p", "secret3"], "403");
    done(&["users", "deactivate", "ben"]);
    admin.shows(&["users", "deactivate", "ben"], &["already inactive"]);
    ben.refuses(&["blueprints", "list"], "401");
    done(&["users", "activate", "ben"]);
    ben.shows(&["blueprints", "list"], &["Showing 0 of 0"]);
    admin.refuses(&["users", "set-role", "ben", "-r", "user"], "not a valid system role");
    admin.refuses(&["users", "deactivate", "admin"], "first administrator");

    // What is still used stays.
    admin.refuses(&["users", "delete", "ben"], "the group builders");
    admin.refuses(&["user-groups", "delete", "builders"], "remove them first");
    admin.refuses(&["tenants", "delete", "south"], "has users or groups");
    done(&["tenants", "remove-user-group", "builders", "-t", "south"]);
    // Another tenant of its name finds none of its files.
    let note = |number| {
        let node = test.cluster.node(number);
        node.data_dir.join("resources/tenant-resources/south/note")
    };
    std::fs::create_dir_all(note(1).parent().unwrap()).unwrap();
    std::fs::write(note(1), "secret").unwrap();
    wait_until("the note on another node", || note(2).exists());
    done(&["tenants", "delete", "south"]);
    wait_until("the end of the note", || !note(1).exists() && !note(2).exists());
    done(&["tenants", "remove-user-group", "builders", "-t", "north"]);
    done(&["user-groups", "remove-user", "ben", "-g", "builders"]);
    done(&["user-groups", "delete", "builders"]);
    done(&["tenants", "remove-user", "ben", "-t", "north"]);
    done(&["users", "delete", "ben"]);
    ben.refuses(&["blueprints", "list"], "401");
}
