//! Tests of blocking queries.

use std::time::{Duration, Instant};

use crate::support::{Client, Cluster, Node, TestResponse};

/// Sends a GET request in a background task.
fn spawn_get(client: &Client, path: String) -> tokio::task::JoinHandle<TestResponse> {
    let client = client.clone();
    tokio::runtime::Handle::current().spawn(async move { client.get(&path).await })
}

async fn wait_for_watchers(client: &Client, count: u64) {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let text = client.get("/metrics").await.text();
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("conclave_watchers "))
            .unwrap()
            .to_owned();
        if line.parse::<u64>().unwrap() == count {
            return;
        }
        assert!(Instant::now() < deadline, "found {line} watchers, expected {count}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_query_wakes_only_for_watched_data() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    assert!(client.write("/v1/kv/p/a", "1").await);
    assert!(client.write("/v1/kv/p/b", "1").await);
    let index = |response: &TestResponse| response.index();
    let key = index(&client.get("/v1/kv/p/a").await);
    let prefix = index(&client.get("/v1/kv/p/?recurse").await);
    let missing = index(&client.get("/v1/kv/q").await);
    let waiting = [
        spawn_get(&client, format!("/v1/kv/p/a?index={key}&wait=20s")),
        spawn_get(&client, format!("/v1/kv/p/?recurse&index={prefix}&wait=20s")),
        spawn_get(&client, format!("/v1/kv/q?index={missing}&wait=20s")),
    ];
    wait_for_watchers(&client, 3).await;
    assert!(client.write("/v1/kv/x", "unrelated").await);
    assert!(client.write("/v1/kv/p/a", "1").await, "a no-op write succeeds");
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(waiting.iter().all(|waiter| !waiter.is_finished()));
    let [key_query, prefix_query, missing_key_query] = waiting;
    client.delete("/v1/kv/p/b").await;
    let response = prefix_query.await.unwrap();
    assert!(response.index() > prefix && response.json().as_array().unwrap().len() == 1);
    client.delete("/v1/kv/p/a").await;
    let response = key_query.await.unwrap();
    assert!(response.status == 404 && response.index() > key);
    assert!(!missing_key_query.is_finished());
    assert!(client.write("/v1/kv/q", "").await);
    let response = missing_key_query.await.unwrap();
    assert!(response.status == 200 && response.index() > missing);
    wait_for_watchers(&client, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_query_returns_same_index_on_timeout() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    assert!(client.write("/v1/kv/a", "1").await);
    let index = client.get("/v1/kv/a").await.index();
    let started = Instant::now();
    let response = client.get(&format!("/v1/kv/a?index={index}&wait=500ms")).await;
    let waited = started.elapsed();
    assert_eq!((response.status, response.index()), (200, index));
    assert!(waited >= Duration::from_millis(500), "{waited:?}");
    let future = client
        .get(&format!("/v1/kv/a?index={}&wait=300ms", index + 1_000_000))
        .await;
    assert_eq!(future.index(), index);
    // These must not block. If they did, the client would time out before the wait is over.
    assert_eq!(
        client
            .get(&format!("/v1/kv/a?index={}&wait=10m", index - 1))
            .await
            .index(),
        index
    );
    assert_eq!(client.get("/v1/kv/a?wait=10m").await.index(), index);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_disconnect_cancels_blocking_query() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    let waiting = spawn_get(&client, "/v1/kv/a?index=1000&wait=60s".into());
    wait_for_watchers(&client, 1).await;
    waiting.abort();
    drop(waiting);
    wait_for_watchers(&client, 0).await;
}

/// The queries are spread over three nodes, and the write goes to one of them.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_queries_wake_on_one_write() {
    const COUNT: u64 = 999;
    let cluster = Cluster::with_nodes(3).await;
    let clients: Vec<Client> = cluster.nodes.iter().map(Node::client).collect();
    assert!(clients[0].write("/v1/kv/leader", "1").await);
    let index = clients[0].get("/v1/kv/leader").await.index();
    let mut waiting = Vec::new();
    // Connections are opened in batches, because a thousand concurrent ones would fill the listen backlog.
    for batch in 1..=COUNT / 111 {
        for number in 0..111 {
            let client = &clients[number % clients.len()];
            waiting.push(spawn_get(client, format!("/v1/kv/leader?index={index}&wait=100s")));
        }
        for client in &clients {
            wait_for_watchers(client, 37 * batch).await;
        }
    }
    // One more query watches a different key and must not be woken.
    let other = spawn_get(&clients[0], format!("/v1/kv/other?index={index}&wait=100s"));
    wait_for_watchers(&clients[0], COUNT / 3 + 1).await;
    assert!(waiting.iter().all(|waiter| !waiter.is_finished()));
    assert!(clients[1].write("/v1/kv/leader", "2").await);
    let new_index = clients[1].get("/v1/kv/leader").await.index();
    for waiter in waiting {
        let response = waiter.await.unwrap();
        assert_eq!((response.status, response.index()), (200, new_index));
        assert_eq!(response.json()[0]["Value"], "Mg==");
    }
    wait_for_watchers(&clients[0], 1).await;
    assert!(!other.is_finished());
    assert!(clients[2].write("/v1/kv/other", "").await);
    assert_eq!(other.await.unwrap().status, 200);
    for client in &clients {
        wait_for_watchers(client, 0).await;
    }
}
