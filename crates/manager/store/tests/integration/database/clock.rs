//! Tests the probe commits, and the handling of a clock that jumps.

use conclave_runtime::Tasks;
use conclave_store::ClockState;
use tokio_postgres::Client;

use super::*;

pub(super) async fn connect(server: &TestDatabase) -> Client {
    let (client, connection) = tokio_postgres::connect(&server.connection_string(), tokio_postgres::NoTls)
        .await
        .unwrap();
    Tasks::new("test").spawn("connection", connection);
    client
}

async fn is_true(client: &Client, sql: &str) -> bool {
    client.query_one(&format!("SELECT {sql}"), &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn times_from_the_future_are_moved_back_in_their_order() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let order = "SELECT array_agg(id ORDER BY created_at) FROM executions";
    let before: Vec<Uuid> = client.query_one(order, &[]).await.unwrap().get(0);
    assert_eq!(store.clock_state().await.unwrap(), ClockState::Steady);
    let jump = "UPDATE health.clock SET latest = now() + interval '30 days';
        UPDATE executions SET created_at = created_at + interval '30 days', ended_at = now() + interval '30 days';
        UPDATE change_feed SET until = now() + interval '30 days';
        INSERT INTO login_attempts VALUES (0, '192.0.2.1', 0, now() + interval '30 days')";
    client.batch_execute(jump).await.unwrap();
    assert_eq!(store.clock_state().await.unwrap(), ClockState::Corrected);

    store.clock_repair(ClockState::Corrected).await.unwrap();
    assert_eq!(store.clock_state().await.unwrap(), ClockState::Steady);
    assert!(
        is_true(
            &client,
            "bool_and(greatest(created_at, ended_at) <= now()) FROM executions"
        )
        .await
    );
    assert!(
        is_true(
            &client,
            "forgotten_at <= now() + interval '30 minutes' FROM login_attempts"
        )
        .await
    );
    assert!(is_true(&client, "until < now() + interval '1 hour' FROM change_feed").await);
    assert_eq!(
        client.query_one(order, &[]).await.unwrap().get::<_, Vec<Uuid>>(0),
        before
    );
}

#[tokio::test]
async fn nothing_expires_by_a_jump_of_the_clock_until_it_has_lasted() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    // To the database, a clock that is 30 days ahead makes everything 30 days old.
    let jump = "UPDATE health.clock SET horizon = now() - interval '30 days';
        UPDATE executions SET ended_at = now() - interval '30 days';
        UPDATE events SET reported_timestamp = now() - interval '30 days'";
    client.batch_execute(jump).await.unwrap();
    let probe = store.probe_session().await.unwrap();
    probe.commit().await.unwrap();
    assert_eq!(store.events_expire(7).await.unwrap(), 0);
    let read = "SELECT extract(epoch FROM probed_at - horizon)::float8 FROM health.clock";
    let lag = async || client.query_one(read, &[]).await.unwrap().get::<_, f64>(0);
    let before = lag().await;
    for _ in 0..20 {
        probe.commit().await.unwrap();
    }
    assert!(
        lag().await >= before,
        "more probes must not make the trusted time faster"
    );

    client
        .batch_execute("UPDATE health.clock SET distrusted_for = '8 hours'")
        .await
        .unwrap();
    probe.commit().await.unwrap();
    assert_ne!(store.events_expire(7).await.unwrap(), 0);
}

#[tokio::test]
async fn a_clock_that_is_behind_rewrites_no_execution() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let probe = store.probe_session().await.unwrap();
    for (step, expected) in [
        ("1 hour", ClockState::SlightlyBehind),
        ("40 days", ClockState::FarBehind),
    ] {
        let later = format!("now() + interval '{step}'");
        let set_back = format!(
            "UPDATE health.clock SET latest = {later}, horizon = {later}; UPDATE executions SET ended_at = {later}"
        );
        client.batch_execute(&set_back).await.unwrap();
        probe.commit().await.unwrap();
        assert_eq!(store.clock_state().await.unwrap(), expected);
        store.clock_repair(expected).await.unwrap();
        assert!(is_true(&client, "bool_and(ended_at > now()) FROM executions").await);
    }
    let lasted = "UPDATE health.clock SET distrusted_for = '8 hours'";
    client.batch_execute(lasted).await.unwrap();
    probe.commit().await.unwrap();
    assert_eq!(store.clock_state().await.unwrap(), ClockState::Corrected);
}

#[tokio::test]
async fn a_probe_waits_neither_for_another_probe_nor_for_locked_tables() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    let unfinished =
        "BEGIN; UPDATE health.probes SET commits = 1 WHERE slot = 1; UPDATE health.clock SET latest = now();
        LOCK maintenance, executions";
    client.batch_execute(unfinished).await.unwrap();
    let probe = store.probe_session().await.unwrap();
    probe.commit().await.unwrap();
    assert!(probe.facts().await.unwrap().sessions >= 2);
    assert!(is_true(&client, "sum(commits) = 2 FROM health.probes").await);
}
