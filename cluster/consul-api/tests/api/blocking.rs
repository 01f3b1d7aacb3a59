//! Tests of blocking queries.

use std::time::{Duration, Instant};

use crate::support::{Client, Cluster, Node, TestResponse};

/// Sends a GET request in a background task.
pub(crate) fn spawn_get(client: &Client, path: String) -> tokio::task::JoinHandle<TestResponse> {
    let client = client.clone();
    tokio::runtime::Handle::current().spawn(async move { client.get(&path).await })
}

pub(crate) async fn wait_for_watchers(client: &Client, count: u64) {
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

async fn large_responses(client: &Client) -> u64 {
    let text = client.get("/metrics").await.text();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("conclave_consul_large_responses_total "));
    value.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_of_one_large_query_share_its_response() {
    const WATCHERS: u64 = 40;
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    for number in 0..8 {
        assert!(
            client
                .write(&format!("/v1/kv/large/{number}"), &"x".repeat(400_000))
                .await
        );
    }
    let index = client.get("/v1/kv/large/?recurse").await.index();
    let path = |number| format!("/v1/kv/large/?recurse&index={index}&wait={}s", 60 + number);
    let watchers: Vec<_> = (0..WATCHERS).map(|number| spawn_get(&client, path(number))).collect();
    let names = spawn_get(&client, format!("/v1/kv/large/?keys&index={index}"));
    wait_for_watchers(&client, WATCHERS + 1).await;
    let before = large_responses(&client).await;
    assert!(client.write("/v1/kv/large/new", "1").await);
    for watcher in watchers {
        assert!(watcher.await.unwrap().text().contains("large/new"));
    }
    assert_eq!(names.await.unwrap().json()[8], "large/new");
    let computed = large_responses(&client).await - before;
    assert!(computed < WATCHERS / 4, "{computed} responses were computed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_list_includes_every_earlier_write_while_others_read_it() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    assert!(client.write("/v1/kv/large/value", &"x".repeat(100_000)).await);
    let write_and_read = async |writer: usize| {
        for number in 0..20 {
            let key = format!("large/{writer}-{number}");
            assert!(client.write(&format!("/v1/kv/{key}"), "1").await);
            let list = client.get("/v1/kv/large/?recurse").await;
            assert!(list.text().contains(&format!("{key:?}")), "{key} is missing");
        }
    };
    futures::future::join_all((0..6).map(write_and_read)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_that_are_always_empty_block() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    let index = client.get("/v1/event/list").await.index();
    let _watcher = spawn_get(&client, format!("/v1/event/list?index={index}"));
    wait_for_watchers(&client, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_ends_its_blocking_queries_and_admits_its_age() {
    for keeps_leader in [false, true] {
        let mut cluster = Cluster::with_nodes(3).await;
        let survivor = (cluster.leader() + usize::from(!keeps_leader)) % 3;
        let client = cluster.nodes[survivor].client();
        assert!(client.write("/v1/kv/lock", "held").await);
        let index = client.get("/v1/kv/lock").await.index();
        let modes = ["", "&consistent", "&max_stale=1s", "&stale"];
        let watchers = modes.map(|mode| spawn_get(&client, format!("/v1/kv/lock?index={index}&wait=10m{mode}")));
        wait_for_watchers(&client, 4).await;
        for other in [(survivor + 1) % 3, (survivor + 2) % 3] {
            cluster.nodes[other].kill();
        }
        let [default, consistent, bounded, stale] = watchers;
        for watcher in [default, consistent, bounded] {
            assert_eq!(watcher.await.unwrap().text(), "No cluster leader");
        }
        let stale = stale.await.unwrap();
        assert_eq!((stale.status, stale.header("x-consul-knownleader")), (200, "false"));
        assert!(stale.header("x-consul-lastcontact").parse::<u64>().unwrap() > 1000);
        assert_eq!(client.get("/v1/kv/lock?max_stale=1s").await.text(), "No cluster leader");
        assert_eq!(client.get("/v1/kv/lock?max_stale=1h").await.status, 200);
        let read = client
            .put("/v1/txn?stale", r#"[{"KV": {"Verb": "get", "Key": "lock"}}]"#)
            .await;
        assert_eq!(read.json()["KnownLeader"], false);
        // A client that repeats its stale query must not spin.
        let _repeated = spawn_get(&client, format!("/v1/kv/lock?index={index}&stale"));
        wait_for_watchers(&client, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_do_not_read_cannot_fill_the_memory() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    for number in 0..60 {
        assert!(
            client
                .write(&format!("/v1/kv/large/{number}"), &"x".repeat(500_000))
                .await
        );
    }
    assert!(client.write("/v1/kv/small", "1").await);
    let mut stalled = Vec::new();
    for _ in 0..8 {
        stalled.push(cluster.client().open("/v1/kv/large/?recurse").await);
    }
    let statuses: Vec<u16> = stalled.iter().map(|response| response.status().as_u16()).collect();
    assert_eq!(statuses, [200, 200, 200, 200, 200, 200, 429, 429]);
    assert_eq!(client.get("/v1/kv/small").await.status, 200);
    drop(stalled);
    let succeeds = |response: &TestResponse| response.status == 200;
    crate::support::wait_for_response(&client, "/v1/kv/large/?recurse", "free memory", succeeds).await;
}
