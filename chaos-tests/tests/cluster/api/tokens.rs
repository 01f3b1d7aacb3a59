//! API tokens, through `cfy` and the Python client.

use conclave_chaos_tests::{Cfy, TestCluster};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn tokens_stand_in_for_passwords() {
    let test = TestCluster::in_process(3).await;
    test.run_client("cloudify_tokens.py");

    let admin = Cfy::admin(&test, "admin", 1);
    let create = |more: &[&str]| {
        let (success, text) = admin.run(&[&["tokens", "create", "--json"], more].concat());
        assert!(success, "{text}");
        let token: Value = serde_json::from_str(&text).unwrap();
        let field = |name: &str| token[name].as_str().unwrap().to_owned();
        (field("id"), field("value"))
    };
    let (id, value) = create(&["-d", "for the tests", "-e", "+10h"]);
    admin.shows(
        &["tokens", "list"],
        &[&id, "for the tests", "sys_admin", "Showing 1 of 1 tokens"],
    );
    admin.shows(&["tokens", "get", &id], &[&id, "for the tests"]);
    admin.refuses(&["tokens", "create", "-e", "2001-01-01 00:00"], "400");
    let by_token = Cfy::connect(&test, "by_token", 2, &["-T", &value]);
    by_token.shows(&["blueprints", "list"], &["Showing 0 of 0 blueprints"]);
    by_token.shows(&["tokens", "list"], &[&id]);
    admin.shows(&["tokens", "delete", &id], &["Deleting REST token"]);
    by_token.refuses(&["blueprints", "list"], "401: User unauthorized: token is not valid");
    admin.refuses(&["tokens", "delete", &id], "404");

    let (id, value) = create(&["-e", "+1h"]);
    let by_token = Cfy::connect(&test, "too_late", 3, &["-T", &value]);
    let over = format!("UPDATE tokens SET expires_at = now() - interval '1 second' WHERE id = '{id}' RETURNING id");
    assert_eq!(test.database(1).run(&over).await, Ok(vec![id]));
    by_token.refuses(&["blueprints", "list"], "401: User unauthorized: Token is expired");
}
