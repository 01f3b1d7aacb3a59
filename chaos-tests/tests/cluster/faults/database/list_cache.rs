//! The cache for repeated list requests never returns a stale page or another user's page.

use conclave_chaos_tests::{TestCluster, call, wait_for};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

const LIST_PATH: &str = "/api/v3.1/sites?_include=name";

async fn count_sites(client: &RestClient) -> usize {
    let page = call(client, "GET", LIST_PATH, Value::Null).await.unwrap();
    page["items"].as_array().unwrap().len()
}

async fn add_site(client: &RestClient, name: &str, visibility: &str) -> Result<Value, String> {
    let path = format!("/api/v3.1/sites/{name}");
    call(client, "PUT", &path, json!({"visibility": visibility})).await
}

/// Checks that each write through one node is visible in the next list from another node, while concurrent readers
/// request the same page.
async fn check_writes_are_visible(writer: &RestClient, reader: &RestClient, prefix: &str) {
    let before = count_sites(reader).await;
    for number in 1..=30 {
        let name = format!("{prefix}{number}");
        let (added, ..) = tokio::join!(
            add_site(writer, &name, "tenant"),
            count_sites(reader),
            count_sites(reader)
        );
        added.unwrap();
        assert_eq!(count_sites(reader).await, before + number);
    }
}

async fn check_pages_are_per_user(test: &TestCluster, admin: &RestClient) {
    let login = Admin {
        username: "ada".into(),
        password: "secret1".into(),
    };
    let user = json!({"username": login.username, "password": login.password, "role": "default"});
    call(admin, "PUT", "/api/v3.1/users", user).await.unwrap();
    let member = json!({"tenant_name": "default_tenant", "username": "ada", "role": "viewer"});
    call(admin, "PUT", "/api/v3.1/tenants/users", member).await.unwrap();
    add_site(admin, "hidden", "private").await.unwrap();
    let node = test.cluster.node(1);
    let ada = RestClient::new(&node.rest, &node.status, &test.cluster.ca_file(), &login).unwrap();
    for _ in 0..5 {
        assert_eq!((count_sites(admin).await, count_sites(&ada).await), (1, 0));
    }
    let member = json!({"tenant_name": "default_tenant", "username": "ada"});
    call(admin, "DELETE", "/api/v3.1/tenants/users", member).await.unwrap();
    assert_eq!(ada.get(LIST_PATH).await.unwrap().status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_page_is_never_stale_or_another_users() {
    let test = TestCluster::in_process(2).await;
    check_pages_are_per_user(&test, &test.client(1)).await;
    check_writes_are_visible(&test.client(1), &test.client(2), "site").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the invalidation by another node"]
async fn cached_page_is_not_stale_after_a_failover() {
    let test = TestCluster::minimal(3).await;
    check_pages_are_per_user(&test, &test.client(1)).await;
    let timeout = std::time::Duration::from_secs(90);
    let leader = wait_for("a leader", timeout, || test.leader(1)).await;
    let writer = test.client(leader % 3 + 1);
    let reader = test.client((leader + 1) % 3 + 1);
    check_writes_are_visible(&writer, &reader, "before").await;

    test.cluster.kill(leader);
    for client in [&writer, &reader] {
        let write = async || {
            let name = json!({"name": "provider", "context": {}});
            call(client, "POST", "/api/v3.1/provider/context?update=true", name)
                .await
                .ok()
        };
        wait_for("writes after the kill", timeout, write).await;
    }
    check_writes_are_visible(&writer, &reader, "after").await;
    test.assert_status_matches_loss_of(leader).await;
}
