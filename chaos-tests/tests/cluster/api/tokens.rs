//! API tokens, through `cfy` and the Python client.

use conclave_chaos_tests::{Cfy, TestCluster};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn tokens_authenticate_until_deleted_or_expired() {
    let test = TestCluster::in_process(3).await;
    test.run_client("cloudify_tokens.py");

    let admin = Cfy::admin(&test, "admin", 1);
    let create = |extra_args: &[&str]| {
        let (success, text) = admin.run(&[&["tokens", "create", "--json"], extra_args].concat());
        assert!(success, "{text}");
        let token: Value = serde_json::from_str(&text).unwrap();
        let field = |name: &str| token[name].as_str().unwrap().to_owned();
        (field("id"), field("value"))
    };
    let (id, value) = create(&["-d", "for the tests", "-e", "+10h"]);
    admin.assert_output(
        &["tokens", "list"],
        &[&id, "for the tests", "sys_admin", "Showing 1 of 1 tokens"],
    );
    admin.assert_output(&["tokens", "get", &id], &[&id, "for the tests"]);
    admin.assert_fails(&["tokens", "create", "-e", "2001-01-01 00:00"], "400");
    let by_token = Cfy::connect(&test, "by_token", 2, &["-T", &value]);
    by_token.assert_output(&["blueprints", "list"], &["Showing 0 of 0 blueprints"]);
    by_token.assert_output(&["tokens", "list"], &[&id]);
    admin.assert_output(&["tokens", "delete", &id], &["Deleting REST token"]);
    by_token.assert_fails(&["blueprints", "list"], "401: User unauthorized: token is not valid");
    admin.assert_fails(&["tokens", "delete", &id], "404");

    let (id, value) = create(&["-e", "+1h"]);
    let by_token = Cfy::connect(&test, "too_late", 3, &["-T", &value]);
    let expire = format!("UPDATE tokens SET expires_at = now() - interval '1 second' WHERE id = '{id}' RETURNING id");
    assert_eq!(test.database(1).run(&expire).await, Ok(vec![id]));
    by_token.assert_fails(&["blueprints", "list"], "401: User unauthorized: Token is expired");
}
