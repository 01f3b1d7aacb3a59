//! Tests the stored poll times, which distinguish a backlog of due schedules from an outage.

use conclave_store::BacklogEntry;

use super::clock::connect;
use super::*;

/// Creates a schedule that has been due for an hour, and a backlog that the managers have polled since then.
async fn hour_old_backlog(server: &TestDatabase) -> (Store, BacklogEntry) {
    let store = store(server).await;
    create_deployment(&store).await;
    let schedule = "INSERT INTO execution_schedules (deployment_row_id, id, created_by, workflow_id, parameters,
            execution_arguments, since, rule, slip, stop_on_fail, enabled, next_occurrence)
        SELECT row_id, 'nightly', 0, 'install', '{}', '{}', now(), '{}', 0, false, true, now() - interval '1 hour'
        FROM deployments;
        UPDATE health.schedule_backlog SET seen_at = now() - interval '1 hour', polled_at = now()";
    run(server, schedule).await;
    let entry = store.schedules_poll(&[]).await.unwrap().remove(0);
    (store, entry)
}

async fn run(server: &TestDatabase, statements: &str) {
    connect(server).await.batch_execute(statements).await.unwrap();
}

/// Returns the minutes between an occurrence and the time at which the managers saw it, if it may be handled now.
async fn minutes_late(store: &Store, entry: &BacklogEntry) -> Option<i64> {
    let due = store.schedule_get_due(entry).await.unwrap()?;
    Some(due.seen_at.duration_since(due.schedule.spec.next.unwrap()).as_mins())
}

#[tokio::test]
async fn only_a_gap_of_more_than_a_minute_between_polls_makes_a_backlog_late() {
    let server = TestDatabase::create().await;
    let (store, entry) = hour_old_backlog(&server).await;
    let last_poll = |offset| format!("UPDATE health.schedule_backlog SET polled_at = now() + interval '{offset}'");

    run(&server, &last_poll("-20 s")).await;
    let busy = [TENANT.into()];
    assert_eq!(store.schedules_poll(&busy).await.unwrap(), []);
    assert_eq!(minutes_late(&store, &entry).await, Some(0), "a restart is no outage");

    for offset in ["-61 s", "1 day"] {
        run(
            &server,
            "UPDATE health.schedule_backlog SET seen_at = now() - interval '1 hour'",
        )
        .await;
        run(&server, &last_poll(offset)).await;
        assert_eq!(minutes_late(&store, &entry).await, None, "{offset}");
        assert_eq!(store.schedules_poll(&busy).await.unwrap(), []);
        assert!(minutes_late(&store, &entry).await >= Some(60), "{offset}");
    }
}

#[tokio::test]
async fn maintenance_mode_records_no_poll() {
    let server = TestDatabase::create().await;
    let (store, entry) = hour_old_backlog(&server).await;
    run(&server, "INSERT INTO maintenance (requested_by) VALUES ('admin')").await;
    assert_eq!(minutes_late(&store, &entry).await, None);
    run(
        &server,
        "UPDATE health.schedule_backlog SET polled_at = now() - interval '2 minutes'",
    )
    .await;
    assert_eq!(store.schedules_poll(&[]).await.unwrap(), []);
    run(&server, "DELETE FROM maintenance").await;
    assert_eq!(minutes_late(&store, &entry).await, None);
}

#[tokio::test]
async fn an_earlier_backlog_does_not_excuse_an_occurrence_that_a_snapshot_brings_back() {
    let server = TestDatabase::create().await;
    let (store, entry) = hour_old_backlog(&server).await;
    run(&server, "UPDATE execution_schedules SET next_occurrence = now()").await;
    store.schedules_poll(&[]).await.unwrap();
    run(
        &server,
        "UPDATE execution_schedules SET next_occurrence = next_occurrence - interval '30 minutes'",
    )
    .await;
    store.schedules_poll(&[]).await.unwrap();
    assert_eq!(minutes_late(&store, &entry).await, Some(30));
}
