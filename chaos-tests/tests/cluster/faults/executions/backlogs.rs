//! A backlog of due schedules while managers stop and the database fails over.

use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};

use crate::api::backlogs::{count, create_daily_schedule, create_tenants, make_due, wait_for_empty_backlog};

const TIMEOUT: Duration = Duration::from_secs(120);
const DEPLOYMENTS: usize = 60;
const STARTED: &str = "executions WHERE schedule_row_id IS NOT NULL";

/// Waits for further occurrences, and checks that the next fault still hits the backlog.
async fn wait_for_progress(test: &TestCluster, node: u8) {
    let before = count(test, node, STARTED).await;
    let progress = async || Some(count(test, node, STARTED).await).filter(|started| *started > before);
    let started = wait_for("further scheduled executions", TIMEOUT, progress).await;
    assert!(started < DEPLOYMENTS, "the backlog has ended before the fault");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `database::schedule_backlog` covers the gap between two polls"]
async fn a_failover_and_a_restart_of_all_nodes_drop_and_repeat_no_occurrence() {
    let test = TestCluster::minimal(3).await;
    let primary = test.wait_for_recovery(1).await;
    let survivor = primary % 3 + 1;
    let (large, fleet) = create_tenants(&test, DEPLOYMENTS).await;
    for deployment in &fleet {
        create_daily_schedule(&large, deployment, "nightly", 0).await;
    }
    // The backlog has lasted for an hour, so the loss of that fact would drop all occurrences.
    let slow_backlog = "
        CREATE FUNCTION start_slowly() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(1.5);
            RETURN NEW;
        END $$;
        CREATE TRIGGER slow BEFORE INSERT ON executions FOR EACH ROW EXECUTE FUNCTION start_slowly();
        UPDATE health.schedule_backlog SET seen_at = now() - interval '1 hour', polled_at = now();";
    let statements = make_due("true", "1 hour") + slow_backlog;
    test.database(survivor).run(&statements).await.unwrap();

    wait_for_progress(&test, survivor).await;
    test.cluster.kill(primary);
    wait_for_progress(&test, survivor).await;
    for number in (1..=3).filter(|number| *number != primary) {
        test.cluster.kill(number);
    }
    for number in 1..=3 {
        // A killed manager may not have exited yet.
        let has_started = async || test.cluster.start(number).await.unwrap().then_some(());
        wait_for("the restart of a node", TIMEOUT, has_started).await;
    }
    wait_for_progress(&test, survivor).await;

    assert_eq!(wait_for_empty_backlog(&test, survivor).await, DEPLOYMENTS);
    let deployments = format!("(SELECT DISTINCT deployment_row_id FROM {STARTED}) started");
    assert_eq!(count(&test, survivor, &deployments).await, DEPLOYMENTS);
}
