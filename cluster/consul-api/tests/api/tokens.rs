//! A named token can use its own keys, sessions and services, and nothing else.

use conclave_cluster_state::consul::TokenScope;
use conclave_cluster_state::settings::{CONSUL_ACL, CONSUL_TOKEN};
use conclave_consul_api::new_named_token;
use serde_json::{Value, json};

use crate::blocking::{spawn_get, wait_for_watchers};
use crate::support::{Client, Cluster};

async fn client_for(cluster: &Cluster, name: &str, read_only: bool) -> Client {
    let scope = TokenScope {
        key_prefixes: vec!["apps/own/".into()],
        services: vec!["own".into()],
        read_only,
    };
    let (secret, token) = new_named_token(name, scope);
    let command = CONSUL_TOKEN.of(name).put(&token);
    cluster.nodes[0].consensus.propose(command).await.unwrap();
    let mut client = cluster.client();
    client.token = Some(secret);
    client
}

/// Stores one of everything, with `secret` in its name. Returns the session.
async fn store_foreign_data(client: &Client) -> String {
    for key in ["apps/secret/key", "apps/own-secret", "ap"] {
        assert!(client.write(&format!("/v1/kv/{key}"), "1").await);
    }
    let service = json!({"Name": "secret", "Check": {"TTL": "10m"}});
    assert_eq!(
        client
            .put("/v1/agent/service/register", service.to_string())
            .await
            .status,
        200
    );
    let external = json!({"Node": "secret-host", "Address": "192.0.2.1", "Service": {"Service": "secret"}});
    assert!(client.write("/v1/catalog/register", &external.to_string()).await);
    client.create_session(r#"{"Name": "secret", "TTL": "10m"}"#).await
}

/// Returns requests that change the data of the service and the keys named `owner`.
fn writes(owner: &str, session: &str) -> Vec<(&'static str, String, Value)> {
    let key = format!("apps/{owner}/key");
    let operation = |verb: &str| json!([{"KV": {"Verb": verb, "Key": key, "Session": session}}]);
    let service = json!({"Name": owner, "Check": {"TTL": "10m"}});
    let check = json!({"Name": "extra", "ServiceID": owner, "TTL": "10m"});
    let host = format!("{owner}-host");
    let external = json!({"Node": host, "Address": "192.0.2.2", "Service": {"Service": owner}});
    let put = |path: &str, body: Value| ("PUT", format!("/v1/{path}"), body);
    vec![
        put(&format!("kv/{key}"), json!(1)),
        put(&format!("kv/apps/own/lock?acquire={session}"), json!(1)),
        put(&format!("kv/{key}?release={session}"), json!(1)),
        put("txn", operation("set")),
        put("txn", operation("delete-tree")),
        ("DELETE", format!("/v1/kv/{key}"), Value::Null),
        ("DELETE", format!("/v1/kv/apps/{owner}/?recurse"), Value::Null),
        put(&format!("session/destroy/{session}"), Value::Null),
        put("agent/service/register", service),
        put("agent/check/register", check),
        put(&format!("agent/check/pass/service:{owner}"), Value::Null),
        put(&format!("agent/service/maintenance/{owner}?enable=true"), Value::Null),
        put(&format!("agent/check/deregister/service:{owner}"), Value::Null),
        put(&format!("agent/service/deregister/{owner}"), Value::Null),
        put("catalog/register", external),
        put("catalog/deregister", json!({"Node": host})),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_token_changes_only_its_own_data() {
    let cluster = Cluster::single_node().await;
    let foreign_session = store_foreign_data(&cluster.client()).await;
    let client = client_for(&cluster, "writer", false).await;
    let reader = client_for(&cluster, "reader", true).await;
    let session = client.create_session(r#"{"TTL": "10m"}"#).await;
    assert_eq!(
        client.put(&format!("/v1/session/renew/{session}"), "").await.status,
        200
    );
    assert_eq!(
        reader.put(&format!("/v1/session/renew/{session}"), "").await.status,
        404
    );
    assert_eq!(
        client
            .put(&format!("/v1/session/renew/{foreign_session}"), "")
            .await
            .status,
        404
    );
    for (method, path, body) in writes("own", &session) {
        assert_eq!(reader.send(method, &path, body.to_string()).await.status, 403, "{path}");
        assert_eq!(client.send(method, &path, body.to_string()).await.status, 200, "{path}");
    }

    let mut forbidden = writes("secret", &foreign_session);
    let takeovers = [
        ("agent/service/register", json!({"Name": "own", "ID": "secret"})),
        (
            "agent/service/register",
            json!({"Name": "own", "Check": {"CheckID": "service:secret", "TTL": "1s"}}),
        ),
        ("agent/check/register", json!({"Name": "whole node", "TTL": "1s"})),
        (
            "catalog/register",
            json!({"Node": "secret-host", "Address": "192.0.2.9", "Service": {"Service": "own"}}),
        ),
        ("txn", json!([{"KV": {"Verb": "get-tree", "Key": "apps/"}}])),
        ("agent/maintenance?enable=true", Value::Null),
        ("snapshot", Value::Null),
    ];
    forbidden.extend(takeovers.map(|(path, body)| ("PUT", format!("/v1/{path}"), body)));
    let others = [
        ("DELETE", "kv/apps/own?recurse"),
        ("GET", "kv/apps/secret/key"),
        ("GET", "snapshot"),
        ("DELETE", "operator/raft/peer?id=1"),
        ("POST", "operator/raft/transfer-leader"),
    ];
    forbidden.extend(others.map(|(method, path)| (method, format!("/v1/{path}"), Value::Null)));
    for (method, path, body) in forbidden {
        let response = client.send(method, &path, body.to_string()).await;
        assert_eq!(response.text(), "Permission denied", "{method} {path} {body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_read_shows_a_named_token_the_data_of_others() {
    let cluster = Cluster::single_node().await;
    let management = cluster.client();
    let session = store_foreign_data(&management).await;
    let client = client_for(&cluster, "app", false).await;
    // The size makes the lists of keys shared responses.
    assert!(client.write("/v1/kv/apps/own/key", &"x".repeat(100_000)).await);
    assert_eq!(
        client
            .put("/v1/agent/service/register", r#"{"Name": "own"}"#)
            .await
            .status,
        200
    );
    let paths = format!(
        "kv/?recurse kv/?keys kv/apps/?keys&separator=/ session/list session/node/node1 session/info/{session} \
         agent/services agent/checks agent/service/secret agent/health/service/id/secret \
         agent/health/service/name/secret catalog/nodes catalog/services catalog/service/secret catalog/node/node1 \
         catalog/node/secret-host health/node/node1 health/checks/secret health/state/any health/service/secret"
    );
    for path in paths.split(' ').map(|path| format!("/v1/{path}")) {
        let (complete, limited) = tokio::join!(management.get(&path), client.get(&path));
        assert!(complete.text().contains("secret"), "{path}");
        assert!(
            limited.status == 404 || !limited.text().contains("secret"),
            "{path}: {}",
            limited.text()
        );
    }
    assert_eq!(client.get("/v1/kv/?keys&separator=/").await.json(), json!(["apps/"]));
    assert_eq!(client.get("/v1/catalog/services").await.json(), json!({"own": []}));
    assert_eq!(
        client.get("/v1/health/service/own?passing").await.json()[0]["Service"]["ID"],
        "own"
    );
    assert_eq!(client.get("/v1/acl/token/self").await.json()["Description"], "app");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_gets_no_further_data() {
    let cluster = Cluster::single_node().await;
    let client = client_for(&cluster, "app", false).await;
    let mut guesser = client.clone();
    guesser.token = Some("app.0123456789abcdef0123456789abcdef".into());
    assert_eq!(guesser.get("/v1/kv/apps/own/key").await.text(), "ACL not found");
    let index = client.get("/v1/kv/apps/own/key").await.index();
    let watcher = spawn_get(&client, format!("/v1/kv/apps/own/key?index={index}"));
    wait_for_watchers(&client, 1).await;
    cluster.nodes[0]
        .consensus
        .propose(CONSUL_TOKEN.of("app").clear())
        .await
        .unwrap();
    assert!(cluster.client().write("/v1/kv/apps/own/key", "new").await);
    assert_eq!(watcher.await.unwrap().text(), "ACL not found");
    assert_eq!(client.get("/v1/kv/apps/own/key").await.text(), "ACL not found");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_survives_the_replacement_of_its_token_and_the_start_of_token_checks() {
    let cluster = Cluster::single_node().await;
    let old = client_for(&cluster, "old", false).await;
    let new = client_for(&cluster, "new", false).await;
    let consensus = &cluster.nodes[0].consensus;
    consensus.propose(CONSUL_ACL.put(&"disabled".to_owned())).await.unwrap();
    let session = old.create_session(r#"{"TTL": "10m"}"#).await;
    consensus.propose(CONSUL_ACL.clear()).await.unwrap();
    assert_eq!(new.put(&format!("/v1/session/renew/{session}"), "").await.status, 200);
    assert!(new.write(&format!("/v1/kv/apps/own/lock?acquire={session}"), "").await);
}
