//! One tenant's backlog of due work, beside the work of another tenant.

use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, poll_while_progressing, wait_for};
use serde_json::json;

use super::atomic_requests::{sql, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);
const EMPTY_NODE: &str = "node_templates: {empty: {type: cloudify.nodes.Root}}";
const EXECUTIONS: &str = "executions WHERE workflow_id = 'check_status'";
const DUE_SCHEDULES: &str = "execution_schedules WHERE next_occurrence <= now()";

/// Creates the deployment `app` in the default tenant, and the tenant `large` with the deployment group `fleet`.
/// Returns a client for `large` and the group's deployments.
pub(crate) async fn create_tenants(test: &TestCluster, deployments: usize) -> (Api, Vec<String>) {
    let small = test.api(1);
    small.deploy("app", EMPTY_NODE, &[]).await;
    small.send("POST /tenants/large", json!({})).await;
    let large = Api(test.client(1).in_tenant("large"));
    large.upload("empty", EMPTY_NODE, &[]).await;
    let fleet = json!({"blueprint_id": "empty", "new_deployments": vec![json!({}); deployments]});
    let mut group = large.send("PUT /deployment-groups/fleet", fleet).await;
    (large, serde_json::from_value(group["deployment_ids"].take()).unwrap())
}

pub(crate) async fn create_daily_schedule(api: &Api, deployment: &str, id: &str, slip: i32) {
    let daily = json!({"workflow_id": "check_status", "since": "2099-01-01", "recurrence": "1 day", "slip": slip});
    let request = format!("PUT /execution-schedules/{id}?deployment_id={deployment}");
    api.send(&request, daily).await;
}

/// Returns SQL that makes the selected schedules due since `age` ago.
pub(crate) fn make_due(condition: &str, age: &str) -> String {
    let due = format!("date_trunc('second', now()) - interval '{age}'");
    format!("UPDATE execution_schedules SET since = {due}, next_occurrence = {due} WHERE {condition};")
}

/// Makes a tenant's changes of executions wait until [`release`]. `event` is that of a trigger.
async fn block(test: &TestCluster, event: &str, tenant: &str) {
    let statements = format!(
        "CREATE TABLE health.blocked AS SELECT;
        CREATE FUNCTION wait_for_release() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            WHILE EXISTS (SELECT FROM health.blocked) LOOP PERFORM pg_sleep(0.05); END LOOP;
            RETURN NEW;
        END $$;
        CREATE TRIGGER blocked BEFORE {event} ON executions FOR EACH ROW WHEN (NEW.tenant_name = '{tenant}')
            EXECUTE FUNCTION wait_for_release()"
    );
    sql(test, &statements).await;
}

async fn wait_until_blocked(test: &TestCluster, sessions: usize) {
    let sleeping = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    wait_until(test, &format!("(SELECT count(*) FROM {sleeping}) = {sessions}")).await;
}

async fn release(test: &TestCluster) {
    sql(test, "DELETE FROM health.blocked").await;
}

pub(crate) async fn count(test: &TestCluster, node: u8, rows: &str) -> usize {
    let query = format!("SELECT count(*) FROM {rows}");
    let counted = async || test.database(node).run(&query).await.ok()?.pop()?.parse().ok();
    wait_for(&query, TIMEOUT, counted).await
}

/// Waits until no schedule is due and all executions have succeeded. Returns the number of those executions.
pub(crate) async fn wait_for_empty_backlog(test: &TestCluster, node: u8) -> usize {
    let unfinished = format!("{EXECUTIONS} AND status <> 'terminated'");
    let remaining = async || {
        (
            count(test, node, DUE_SCHEDULES).await,
            count(test, node, &unfinished).await,
        )
    };
    let is_empty = async || (remaining().await == (0, 0)).then_some(());
    let emptied = poll_while_progressing(TIMEOUT, remaining, is_empty).await;
    assert!(emptied.is_some(), "due and unfinished: {:?}", remaining().await);
    count(test, node, EXECUTIONS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_schedules_drops_none_and_does_not_hold_up_another_tenant() {
    let test = TestCluster::in_process(1).await;
    let (large, fleet) = create_tenants(&test, 5).await;
    for deployment in &fleet {
        create_daily_schedule(&large, deployment, "nightly", 0).await;
    }
    create_daily_schedule(&test.api(1), "app", "other", 0).await;
    block(&test, "INSERT", "large").await;
    sql(&test, &make_due("id = 'nightly'", "0 s")).await;
    wait_until_blocked(&test, 1).await;

    // The backlog has lasted for an hour. The lock keeps a poll from seeing only one of the two changes.
    let an_hour_ago = "LOCK health.schedule_backlog;
        UPDATE health.schedule_backlog SET seen_at = seen_at - interval '1 hour';";
    let untouched = "row_id IN (SELECT row_id FROM execution_schedules WHERE id = 'nightly' FOR UPDATE SKIP LOCKED)";
    sql(&test, &(make_due(untouched, "1 hour") + an_hour_ago)).await;
    sql(&test, &make_due("id = 'other'", "0 s")).await;
    wait_until(
        &test,
        &format!("EXISTS (SELECT FROM {EXECUTIONS} AND status = 'terminated')"),
    )
    .await;
    assert_eq!(count(&test, 1, DUE_SCHEDULES).await, fleet.len());

    release(&test).await;
    assert_eq!(wait_for_empty_backlog(&test, 1).await, fleet.len() + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_after_an_outage_is_judged_at_the_end_of_the_outage() {
    let test = TestCluster::in_process(1).await;
    let (large, fleet) = create_tenants(&test, 3).await;
    for deployment in &fleet {
        create_daily_schedule(&large, deployment, "strict", 0).await;
        create_daily_schedule(&large, deployment, "patient", 10).await;
    }
    // The outage ended ten minutes after the occurrence, and the managers have been busy for an hour since.
    let backlog = "UPDATE health.schedule_backlog SET seen_at = now() - interval '1 hour', polled_at = now();";
    sql(&test, &(make_due("true", "70 minutes") + backlog)).await;

    assert_eq!(wait_for_empty_backlog(&test, 1).await, fleet.len());
    for schedule in large.list("/execution-schedules").await {
        let is_missed = schedule["latest_error"]
            .as_str()
            .is_some_and(|error| error.starts_with("missed"));
        assert_eq!(is_missed, schedule["id"] == "strict", "{schedule:#}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_group_does_not_hold_up_the_claims_of_another_tenant() {
    let test = TestCluster::in_process(1).await;
    let (large, fleet) = create_tenants(&test, 20).await;
    block(&test, "UPDATE OF owner_epoch", "large").await;
    let group = json!({"deployment_group_id": "fleet", "workflow_id": "check_status", "concurrency": fleet.len()});
    large.send("POST /execution-groups", group).await;
    wait_until_blocked(&test, 1).await;

    test.api(1).run("app", "install", json!({})).await;
    let pending = format!("{EXECUTIONS} AND status = 'pending'");
    assert_eq!(count(&test, 1, &pending).await, fleet.len());

    release(&test).await;
    assert_eq!(wait_for_empty_backlog(&test, 1).await, fleet.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schedules_of_a_locked_deployment_wait_and_keep_their_order() {
    let test = TestCluster::in_process(1).await;
    let (large, fleet) = create_tenants(&test, 2).await;
    let (locked, other) = (&fleet[0], &fleet[1]);
    let schedules = [
        (locked, "first", "3 s"),
        (other, "second", "2 s"),
        (locked, "third", "1 s"),
    ];
    let mut all_due = String::new();
    for (deployment, id, age) in schedules {
        create_daily_schedule(&large, deployment, id, 0).await;
        all_due += &make_due(&format!("id = '{id}'"), age);
    }
    block(&test, "INSERT", "large").await;
    sql(&test, "CREATE TABLE health.locked AS SELECT").await;
    let hold_lock = format!(
        "SELECT 1 FROM deployments WHERE id = '{locked}' FOR NO KEY UPDATE;
        DO $$ BEGIN WHILE EXISTS (SELECT FROM health.locked) LOOP PERFORM pg_sleep(0.05); END LOOP; END $$"
    );
    // The lock ends after the manager has passed over `first`, and before it reaches `third`.
    let unlock_in_between = async {
        wait_until_blocked(&test, 1).await;
        sql(&test, &all_due).await;
        wait_until_blocked(&test, 2).await;
        sql(&test, "DELETE FROM health.locked").await;
    };
    tokio::join!(sql(&test, &hold_lock), unlock_in_between);
    release(&test).await;

    assert_eq!(wait_for_empty_backlog(&test, 1).await, schedules.len());
    let order = "SELECT s.id FROM executions e JOIN execution_schedules s ON s.row_id = e.schedule_row_id
        ORDER BY e.created_at";
    assert_eq!(sql(&test, order).await, ["second", "first", "third"]);
}
