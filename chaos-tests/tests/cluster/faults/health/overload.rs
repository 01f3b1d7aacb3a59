//! A node sheds the requests that it cannot serve, and says so.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::TestCluster;
use futures::stream::{FuturesUnordered, StreamExt};
use serde_json::json;

use super::{TIMEOUT, wait_for_healthy};

#[tokio::test(flavor = "multi_thread")]
async fn excess_requests_get_retry_after_while_other_users_are_served() {
    let test = TestCluster::minimal(1).await;
    let api = test.api(1);
    api.send("PUT /secrets/slow", json!({"value": "v"})).await;
    api.send(
        "PUT /users",
        json!({"username": "ada", "password": "of-ada-1", "role": "sys_admin"}),
    )
    .await;
    // Each update now takes a second, so a node serves one per second.
    let slow_down =
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE UPDATE ON secrets FOR EACH ROW EXECUTE FUNCTION slow()";
    test.database(1).run(slow_down).await.unwrap();

    let client = test.client(1);
    let update = || {
        client.call_raw(
            "PATCH",
            "/api/v3.1/secrets/slow",
            Bytes::from(r#"{"value": "w"}"#),
            TIMEOUT,
        )
    };
    let mut flood: FuturesUnordered<_> = (0..200).map(|_| update()).collect();
    let rejection = loop {
        let response = flood.next().await.expect("no request was shed").unwrap();
        if String::from_utf8_lossy(&response.body).contains("overloaded") {
            break response;
        }
    };
    assert_eq!(rejection.status, 503);
    assert_eq!(rejection.headers["retry-after"], "1");
    assert_eq!(test.wait_for_cause(1, "overloaded").await["what"], "node1/requests");
    assert!(
        test.is_ready(1).await,
        "a node that still serves requests must stay in the load balancer"
    );
    let ada = test.client(1).as_user("ada", "of-ada-1");
    let served = ada
        .call("GET", "/api/v3.1/secrets/slow", Bytes::new(), Duration::from_secs(60))
        .await;
    assert_eq!(served.unwrap().status, 200);

    drop(flood);
    let restore = "CREATE OR REPLACE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'";
    test.database(1).run(restore).await.unwrap();
    wait_for_healthy(&test, 1).await;
}
