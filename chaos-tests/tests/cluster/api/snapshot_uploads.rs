//! Uploads of snapshots that are concurrent or interrupted.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn one_of_several_concurrent_uploads_of_a_snapshot_keeps_its_archive() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let client = test.client(1);
    api.succeed(&api.send("PUT /snapshots/first", json!({})).await["id"])
        .await;
    let request = async |method, id: &str, body| {
        let path = format!("/api/v3.1/snapshots/{id}/archive");
        client
            .call_raw(method, &path, body, Duration::from_secs(120))
            .await
            .unwrap()
    };
    let archive = request("GET", "first", Bytes::new()).await.body;
    let upload = || request("PUT", "second", archive.clone());
    let responses = tokio::join!(upload(), upload(), upload());
    let mut statuses = [responses.0.status, responses.1.status, responses.2.status];
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 409, 409]);
    assert_eq!(request("GET", "second", Bytes::new()).await.body, archive);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_upload_finishes_after_its_client_disconnects() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let client = test.client(1);
    let database = test.database(1);
    api.succeed(&api.send("PUT /snapshots/first", json!({})).await["id"])
        .await;
    let download = client.call_raw("GET", "/api/v3.1/snapshots/first/archive", Bytes::new(), TIMEOUT);
    let archive = download.await.unwrap().body;
    // The commit that reserves the ID waits until the table `gate` has a row.
    let delay_commit = "CREATE TABLE gate (); CREATE FUNCTION wait_for_gate() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN WHILE NOT EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER delay AFTER INSERT ON snapshots INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION wait_for_gate()";
    database.run(delay_commit).await.unwrap();
    let has_row = async |query| database.run(query).await.unwrap().pop();
    let waiting = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    tokio::select! {
        response = client.call_raw("PUT", "/api/v3.1/snapshots/second/archive", archive, TIMEOUT) => {
            panic!("the upload ended before its commit: {:?}", response.map(|response| response.status));
        }
        _ = wait_for("the commit to start", TIMEOUT, || has_row(waiting)) => {}
    }
    database.run("INSERT INTO gate DEFAULT VALUES").await.unwrap();
    let uploaded = "SELECT id FROM snapshots WHERE status = 'uploaded'";
    assert_eq!(
        wait_for("the upload to finish", TIMEOUT, || has_row(uploaded)).await,
        "second"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_upload_leaves_no_snapshot_if_its_manager_is_killed() {
    const TIMEOUT: Duration = Duration::from_secs(120);
    let test = TestCluster::minimal(1).await;
    let api = test.api(1);
    let execution = api.send("PUT /snapshots/first", json!({})).await;
    api.succeed(&execution["id"]).await;
    // Each request has a new client, because the manager's connections do not survive the kill.
    let request = async |method: &str, id: &str, body: Bytes| {
        let path = format!("/api/v3.1/snapshots/{id}/archive");
        test.client(1).call_raw(method, &path, body, TIMEOUT).await.unwrap()
    };
    let archive = request("GET", "first", Bytes::new()).await.body;

    // The upload stops in its last statement, after it has inserted the row and stored the archive.
    let block_upload = "CREATE FUNCTION block_upload() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_sleep(3600); RETURN NULL; END';
        CREATE TRIGGER block_upload AFTER UPDATE ON snapshots FOR EACH ROW EXECUTE FUNCTION block_upload()";
    let database = test.database(1);
    database.run(block_upload).await.unwrap();
    let sleeping = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    let blocked_session = || async { database.run(sleeping).await.unwrap().pop() };
    tokio::select! {
        response = request("PUT", "second", archive.clone()) => panic!("the upload ended with {}", response.status),
        _ = wait_for("the last statement of the upload", TIMEOUT, blocked_session) => {}
    }
    test.cluster.kill(1);
    let has_exited = || async { test.cluster.manager(1).is_none().then_some(()) };
    wait_for("the manager to exit", TIMEOUT, has_exited).await;
    test.cluster.start(1).await.unwrap();
    test.cluster.wait_serving(1, TIMEOUT).await.unwrap();

    assert_eq!(test.api(1).column("/snapshots", "id").await, ["first"]);
    assert_eq!(request("GET", "second", Bytes::new()).await.status, 404);
    database.run("DROP TRIGGER block_upload ON snapshots").await.unwrap();
    assert_eq!(request("PUT", "second", archive.clone()).await.status, 201);
    assert_eq!(request("GET", "second", Bytes::new()).await.body, archive);
}
