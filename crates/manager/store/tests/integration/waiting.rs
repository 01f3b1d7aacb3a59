//! Executions that begin by themselves, while several managers look for them at once.

use conclave_runtime::Tasks;
use conclave_store::{
    ExecutionGroupChange, GroupChange, GroupPart, ListQuery, NewExecution, NewExecutionGroup, Occurrence, Reader,
    Resource, ScheduleTerms, Store, StoreOptions, TenantScope,
};
use conclave_testkit::TestDatabase;
use conclave_types::{ExecutionId, ExecutionStatus};
use futures::future::join_all;
use jiff::Timestamp;
use serde_json::json;
use uuid::Uuid;

const TENANT: &str = "default_tenant";
const MANAGERS: usize = 6;

/// A record with the deployments `d0`, `d1` and so on.
async fn record(deployments: i32) -> (TestDatabase, Store) {
    let server = TestDatabase::create().await;
    let options = StoreOptions {
        connections: 16,
        ..server.store_options()
    };
    let store = Store::open(&options).unwrap();
    store.admin_bootstrap("hash").await.unwrap();
    let options = server.connection_string();
    let (client, connection) = tokio_postgres::connect(&options, tokio_postgres::NoTls).await.unwrap();
    let tasks = Tasks::new("test");
    tasks.spawn("connection", connection);
    let made = format!(
        "INSERT INTO blueprints (tenant_name, id, created_by, state) VALUES ('{TENANT}', 'b', 0, 'uploaded');
        INSERT INTO deployments (tenant_name, id, display_name, blueprint_row_id, created_by)
        SELECT '{TENANT}', 'd' || n, 'd' || n, row_id, 0 FROM blueprints, generate_series(0, {deployments} - 1) AS n"
    );
    client.batch_execute(&made).await.unwrap();
    (server, store)
}

fn execution(deployment: &str) -> NewExecution {
    NewExecution {
        id: ExecutionId(Uuid::now_v7()),
        tenant: TENANT.into(),
        deployment: deployment.into(),
        workflow: "install".into(),
        parameters: json!({}),
        creator: 0,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_users: false,
        queue: true,
        scheduled_for: None,
        group: None,
        wait_after_fail: 600,
        token_hash: "h".into(),
    }
}

/// The statuses of a group's executions, sorted.
async fn statuses(store: &Store, group: Uuid) -> Vec<String> {
    let query = ListQuery::all(TenantScope::All).with("execution_group_id", &group.to_string());
    let found = store.list(Resource::EXECUTIONS, &query).await.unwrap();
    let statuses = found.items.iter().map(|one| one["status"].as_str().unwrap().to_owned());
    let mut statuses: Vec<String> = statuses.collect();
    statuses.sort_unstable();
    statuses
}

#[tokio::test(flavor = "multi_thread")]
async fn an_occurrence_begins_once_however_many_managers_see_it() {
    let (_server, store) = record(1).await;
    let first: Timestamp = "2026-01-01T08:00:00Z".parse().unwrap();
    let terms = ScheduleTerms {
        workflow: "install".into(),
        parameters: json!({}),
        arguments: json!({}),
        since: first,
        until: None,
        rule: json!({"recurrence": "1 day"}),
        slip: 0,
        stop_on_fail: true,
        enabled: true,
        next: Some(first),
    };
    store.schedule_create(TENANT, "d0", 0, "daily", &terms).await.unwrap();
    let second: Timestamp = "2026-01-02T08:00:00Z".parse().unwrap();
    let (seen, _now) = store.schedules_due().await.unwrap().remove(0);
    let managers = (0..MANAGERS).map(|_| async {
        let execution = execution("d0");
        let occurrence = Occurrence::Begins(first, &execution);
        store.schedule_occur(&seen, occurrence, Some(second)).await.unwrap()
    });
    let begun = join_all(managers).await.into_iter().filter(|begun| *begun).count();
    assert_eq!(begun, 1);
    let now = store.schedule_get(TENANT, "d0", "daily").await.unwrap();
    assert_eq!(
        (now.terms.next, now.latest),
        (Some(second), Some(ExecutionStatus::Pending))
    );
    assert!(
        !store.schedule_change(&seen, &terms).await.unwrap(),
        "it has changed since"
    );

    // An execution that fails stops it, and what was decided before that is not done.
    let free = store.executions_free(&[]).await.unwrap().remove(0);
    let claim = store
        .execution_claim(free.id, free.owner_epoch, "node1", "h")
        .await
        .unwrap()
        .unwrap();
    store
        .execution_finish(&claim, ExecutionStatus::Failed, Some("no"), &[])
        .await
        .unwrap();
    let missed = Occurrence::Missed("too late");
    assert!(!store.schedule_occur(&now, missed, None).await.unwrap());
    let stopped = store.schedule_get(TENANT, "d0", "daily").await.unwrap();
    assert!(!stopped.terms.enabled && stopped.terms.next == Some(second));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_more_of_a_group_run_than_it_lets_while_everybody_changes_it() {
    let (_server, store) = record(12).await;
    let reader = Reader {
        tenant: TENANT.into(),
        user: "admin".into(),
    };
    store
        .deployment_group_put(&reader, "good", 0, &GroupChange::default())
        .await
        .unwrap();
    for round in 0..10 {
        let group = NewExecutionGroup {
            id: Uuid::now_v7(),
            tenant: TENANT.into(),
            creator: 0,
            workflow: "install".into(),
            deployment_group: None,
            concurrency: 3,
        };
        let parts = (0..12).map(|number| GroupPart {
            execution: NewExecution {
                group: Some(group.id),
                ..execution(&format!("d{number}"))
            },
            refusal: None,
        });
        store.execution_group_create(&group, parts.collect()).await.unwrap();
        let managers = (0..MANAGERS).map(|_| store.executions_promote());
        join_all(managers)
            .await
            .into_iter()
            .for_each(|promoted| promoted.unwrap());
        let expected = [vec!["pending"; 3], vec!["queued"; 9]].concat();
        assert_eq!(statuses(&store, group.id).await, expected, "round {round}");

        // Some end while a user cancels the rest and says where those that succeed belong.
        let mut claims = Vec::new();
        for free in store.executions_free(&[]).await.unwrap() {
            claims.push(
                store
                    .execution_claim(free.id, free.owner_epoch, "node1", "h")
                    .await
                    .unwrap()
                    .unwrap(),
            );
        }
        let ends = claims
            .iter()
            .map(|claim| store.execution_finish(claim, ExecutionStatus::Terminated, None, &[]));
        let good = ExecutionGroupChange {
            success_group: Some("good".into()),
            ..ExecutionGroupChange::default()
        };
        let (ends, cancelled, changed) = tokio::join!(
            join_all(ends),
            store.execution_group_cancel(
                TENANT,
                group.id,
                &[ExecutionStatus::Pending],
                ExecutionStatus::Cancelling
            ),
            store.execution_group_change(TENANT, group.id, &good),
        );
        ends.into_iter()
            .chain([cancelled, changed])
            .for_each(|done| done.unwrap());
        // What had begun by the change before the cancel is about to end.
        let after = statuses(&store, group.id).await;
        assert_eq!(
            after.iter().filter(|status| *status == "terminated").count(),
            3,
            "{after:?}"
        );
        assert!(!after.contains(&"queued".to_owned()), "{after:?}");
        for free in store.executions_free(&[]).await.unwrap() {
            let claim = store
                .execution_claim(free.id, free.owner_epoch, "node1", "h")
                .await
                .unwrap()
                .unwrap();
            store
                .execution_finish(&claim, ExecutionStatus::Cancelled, None, &[])
                .await
                .unwrap();
        }
    }
    let good = store
        .one(Resource::DEPLOYMENT_GROUPS, &TenantScope::All, "good")
        .await
        .unwrap();
    assert_eq!(good["deployment_ids"], json!(["d0", "d1", "d2"]));
}
