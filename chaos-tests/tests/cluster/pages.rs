//! Pages that are asked for again and again are shared: none is older than a change, and nobody gets another's.

use conclave_chaos_tests::{TestCluster, call, wait_for};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

const PAGE: &str = "/api/v3.1/sites?_include=name";

async fn sites(client: &RestClient) -> usize {
    let page = call(client, "GET", PAGE, Value::Null).await.unwrap();
    page["items"].as_array().unwrap().len()
}

async fn add(client: &RestClient, name: &str, visibility: &str) -> Result<Value, String> {
    let path = format!("/api/v3.1/sites/{name}");
    call(client, "PUT", &path, json!({"visibility": visibility})).await
}

/// Each change through one node is on the next page of another, which others ask for at the same time.
async fn changes_are_seen(writer: &RestClient, reader: &RestClient, prefix: &str) {
    let before = sites(reader).await;
    for number in 1..=30 {
        let name = format!("{prefix}{number}");
        let (added, ..) = tokio::join!(add(writer, &name, "tenant"), sites(reader), sites(reader));
        added.unwrap();
        assert_eq!(sites(reader).await, before + number);
    }
}

async fn nobody_gets_the_page_of_another(test: &TestCluster, admin: &RestClient) {
    let login = Admin {
        username: "ada".into(),
        password: "secret1".into(),
    };
    let user = json!({"username": login.username, "password": login.password, "role": "default"});
    call(admin, "PUT", "/api/v3.1/users", user).await.unwrap();
    let member = json!({"tenant_name": "default_tenant", "username": "ada", "role": "viewer"});
    call(admin, "PUT", "/api/v3.1/tenants/users", member).await.unwrap();
    add(admin, "hidden", "private").await.unwrap();
    let node = test.cluster.node(1);
    let ada = RestClient::new(&node.rest, &node.status, &test.cluster.ca_file(), &login).unwrap();
    for _ in 0..5 {
        assert_eq!((sites(admin).await, sites(&ada).await), (1, 0));
    }
    let member = json!({"tenant_name": "default_tenant", "username": "ada"});
    call(admin, "DELETE", "/api/v3.1/tenants/users", member).await.unwrap();
    assert_eq!(ada.get(PAGE).await.unwrap().status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_page_is_neither_old_nor_anothers() {
    let test = TestCluster::minimal(3).await;
    nobody_gets_the_page_of_another(&test, &test.client(1)).await;
    let limit = std::time::Duration::from_secs(90);
    let leader = wait_for("a leader", limit, || test.leader(1)).await;
    let (writer, reader) = (test.client(leader % 3 + 1), test.client((leader + 1) % 3 + 1));
    changes_are_seen(&writer, &reader, "before").await;

    test.cluster.kill(leader);
    for client in [&writer, &reader] {
        let write = async || {
            let name = json!({"name": "provider", "context": {}});
            call(client, "POST", "/api/v3.1/provider/context?update=true", name)
                .await
                .ok()
        };
        wait_for("writes after the kill", limit, write).await;
    }
    changes_are_seen(&writer, &reader, "after").await;
}
