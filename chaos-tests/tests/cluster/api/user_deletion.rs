//! Deleting a user who owns resources.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_can_be_deleted_once_the_named_resources_are_gone() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.send(
        "PUT /users",
        json!({"username": "ada", "password": "a-long-password", "role": "sys_admin"}),
    )
    .await;
    let ada = Api(test.client(1).as_user("ada", "a-long-password"));
    ada.upload("garden", "node_templates: {}", &[]).await;
    api.assert_rejected("DELETE /users/ada", Value::Null, &["blueprints: garden"])
        .await;
    api.send("DELETE /blueprints/garden", Value::Null).await;
    api.send("DELETE /users/ada", Value::Null).await;
}
