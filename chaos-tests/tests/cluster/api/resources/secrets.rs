//! Secrets and their providers.

use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster, program};
use serde_json::Value;

/// A secret value that must only appear where it is explicitly requested.
const VALUE: &str = "correct horse battery staple";

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_encrypted_and_the_same_on_every_node() {
    let test = &TestCluster::in_process(3).await;
    let [one, two, three] = [1, 2, 3].map(|node| Cfy::admin(test, &format!("user{node}"), node));
    one.assert_output(
        &["secrets", "create", "phrase", "-s", VALUE],
        &["Secret `phrase` created"],
    );
    two.assert_output(&["secrets", "get", "phrase"], &[VALUE, "tenant", "admin"]);
    three.assert_fails(&["secrets", "create", "phrase", "-s", "x"], "409");
    three.assert_output(&["secrets", "create", "phrase", "-s", VALUE, "-u"], &["created"]);
    let map = ["secrets", "create", "map", "--dict", "-s", r#"{"port": 8080}"#];
    two.assert_output(&map, &["Secret `map` created"]);
    three.assert_output(&["secrets", "get", "map"], &["{'port': 8080}"]);
    let (success, listed) = three.run(&["secrets", "list"]);
    assert!(
        success && listed.contains("Showing 2 of 2 secrets") && !listed.contains(VALUE),
        "{listed}"
    );
    rotate_key(test);
    one.assert_output(&["secrets", "get", "phrase"], &[VALUE]);

    one.assert_output(
        &["secrets", "export", "-p", "open sesame", "-o", "out.json"],
        &["file was saved to out.json"],
    );
    let file = test.dir().join("user1/out.json");
    let exported = std::fs::read_to_string(&file).unwrap();
    assert!(exported.contains("gAAA") && !exported.contains(VALUE), "{exported}");
    two.assert_output(&["secrets", "delete", "phrase"], &["Secret removed"]);
    three.assert_output(&["secrets", "get", "phrase"], &["was not found"]);
    let import = ["secrets", "import", "-p", "open sesame", "-i", file.to_str().unwrap()];
    three.assert_output(&import, &["Secrets imported", "collided", "map"]);
    one.assert_output(&["secrets", "get", "phrase"], &[VALUE]);

    two.assert_output(&["secrets", "update", "phrase", "-s", "other words"], &["updated"]);
    one.assert_output(
        &["secrets", "set-visibility", "phrase", "-l", "global"],
        &["set to global"],
    );
    three.assert_output(&["secrets", "get", "phrase"], &["other words", "global"]);
    two.assert_output(
        &["secrets", "providers", "create", "here", "-y", "local"],
        &["Connected to the Secrets Provider"],
    );
    one.assert_output(
        &["secrets", "create", "through", "-s", VALUE, "--provider", "here"],
        &["created"],
    );
    three.assert_output(
        &["secrets", "list", "--provider", "her"],
        &["through", "Showing 1 of 1 secrets"],
    );
    three.assert_fails(&["secrets", "providers", "delete", "here"], "409");

    // This user has the `user` role in the tenant, not `manager`.
    one.assert_output(&["users", "create", "sue", "-p", "sue-password"], &["created"]);
    let member =
        "INSERT INTO tenant_users SELECT 'default_tenant', id, 'user' FROM users WHERE username = 'sue' RETURNING role";
    assert_eq!(test.database(1).run(member).await, Ok(vec!["user".into()]));
    let clients = std::thread::scope(|scope| scope.spawn(|| test.run_client("cloudify_secrets.py")).join());
    clients.unwrap();

    let plaintext_count = "SELECT count(*)::text FROM secrets WHERE position(convert_to('horse', 'UTF8') IN value) > 0";
    assert_eq!(test.database(1).run(plaintext_count).await, Ok(vec!["0".into()]));
    let log = test.log(1);
    assert!(log.contains("starting node"), "the log was not captured");
    assert!(
        !log.contains("horse") && !log.contains("open sesame"),
        "the managers log secrets"
    );
}

/// Rotates the encryption key, as an operator would.
fn rotate_key(test: &TestCluster) {
    let config = test.cluster.layout().node(2).config_file();
    let output = Command::new(program())
        .args(["secrets", "rotate-key", "--json", "--config"])
        .arg(config)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{text} {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let rotation: Value = serde_json::from_str(&text).unwrap();
    assert!(
        rotation["generation"] == 2 && rotation["sealed_anew"] == 2,
        "{rotation}"
    );
}
