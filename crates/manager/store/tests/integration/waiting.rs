//! Tests scheduled and queued executions while several managers try to start them concurrently.

use conclave_model::ExecutionGroupId;
use conclave_runtime::Tasks;
use conclave_store::{
    ExecutionGroupChange, GroupChange, GroupExecution, ListQuery, NewExecution, NewExecutionGroup, Occurrence,
    Resource, ScheduleSpec, Store, StoreOptions, TenantScope,
};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use conclave_types::{ExecutionId, ExecutionStatus};
use futures::future::join_all;
use jiff::Timestamp;
use serde_json::json;
use uuid::Uuid;

const TENANT: &str = "default_tenant";
const MANAGERS: usize = 6;

/// Creates a database with the deployments `d0`, `d1` and so on.
async fn database_with_deployments(deployments: i32) -> (TestDatabase, Store) {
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
    let setup_sql = format!(
        "INSERT INTO blueprints (tenant_name, id, created_by, state) VALUES ('{TENANT}', 'b', 0, 'uploaded');
        INSERT INTO deployments (tenant_name, id, display_name, blueprint_row_id, created_by)
        SELECT '{TENANT}', 'd' || n, 'd' || n, row_id, 0 FROM blueprints, generate_series(0, {deployments} - 1) AS n"
    );
    client.batch_execute(&setup_sql).await.unwrap();
    (server, store)
}

fn execution(deployment: &str) -> NewExecution {
    NewExecution {
        id: ExecutionId(Uuid::now_v7()),
        deployment: proofs::object(TENANT, deployment),
        workflow: "install".into(),
        parameters: json!({}),
        creator: 0,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_dependents: false,
        approval: conclave_store::ApprovalRule::Never,
        queue: true,
        scheduled_for: None,
        group: None,
        wait_after_fail: 600,
        token_hash: "h".into(),
    }
}

/// Returns the sorted statuses of a group's executions.
async fn statuses(store: &Store, group: Uuid) -> Vec<String> {
    let query = ListQuery::all(TenantScope::All).with("execution_group_id", &group.to_string());
    let found = store
        .list::<serde_json::Value>(Resource::EXECUTIONS, &query)
        .await
        .unwrap();
    let statuses = found.items.iter().map(|one| one["status"].as_str().unwrap().to_owned());
    let mut statuses: Vec<String> = statuses.collect();
    statuses.sort_unstable();
    statuses
}

#[tokio::test(flavor = "multi_thread")]
async fn occurrence_starts_once_with_concurrent_managers() {
    let (_server, store) = database_with_deployments(1).await;
    let first: Timestamp = "2026-01-01T08:00:00Z".parse().unwrap();
    let spec = ScheduleSpec {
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
    store
        .schedule_create(&proofs::object(TENANT, "d0"), &"daily".into(), &spec)
        .await
        .unwrap();
    let second: Timestamp = "2026-01-02T08:00:00Z".parse().unwrap();
    let entry = store.schedules_poll(&[]).await.unwrap().remove(0);
    let due = store.schedule_get_due(&entry).await.unwrap().unwrap().schedule;
    let managers = (0..MANAGERS).map(|_| async {
        let execution = execution("d0");
        let occurrence = Occurrence::Started(first, &execution);
        store
            .schedule_apply_occurrence(&due, occurrence, Some(second))
            .await
            .unwrap()
    });
    let started = join_all(managers).await.into_iter().filter(|started| *started).count();
    assert_eq!(started, 1);
    let now = store
        .schedule_get(&TENANT.into(), &"d0".into(), &"daily".into())
        .await
        .unwrap();
    assert_eq!(
        (now.spec.next, now.latest),
        (Some(second), Some(ExecutionStatus::Pending))
    );
    assert!(
        !store
            .schedule_change(&proofs::object(TENANT, "d0"), &due, &spec)
            .await
            .unwrap(),
        "the schedule has changed since it was read"
    );

    // A failed execution disables the schedule, and an outcome based on an earlier read is not applied.
    let claimable = store.executions_claimable(&[]).await.unwrap().remove(0);
    let claim = store
        .execution_claim(claimable.id, claimable.owner_epoch, "node1", "h")
        .await
        .unwrap()
        .unwrap();
    store
        .execution_finish(&claim, ExecutionStatus::Failed, Some(&proofs::masked("no".into())), &[])
        .await
        .unwrap();
    let missed = Occurrence::Missed("too late");
    assert!(!store.schedule_apply_occurrence(&now, missed, None).await.unwrap());
    let stopped = store
        .schedule_get(&TENANT.into(), &"d0".into(), &"daily".into())
        .await
        .unwrap();
    assert!(!stopped.spec.enabled && stopped.spec.next == Some(second));
}

#[tokio::test(flavor = "multi_thread")]
async fn group_concurrency_limit_holds_under_concurrent_changes() {
    let (_server, store) = database_with_deployments(12).await;
    store
        .deployment_group_put(&proofs::tenant(TENANT), &"good".into(), &GroupChange::default())
        .await
        .unwrap();
    for round in 0..10 {
        let group = NewExecutionGroup {
            id: Uuid::now_v7(),
            tenant: proofs::tenant(TENANT),
            workflow: "install".into(),
            deployment_group: None,
            concurrency: 3,
            max_failures: None,
        };
        let executions = (0..12).map(|number| GroupExecution {
            execution: NewExecution {
                group: Some(group.id),
                ..execution(&format!("d{number}"))
            },
            rejection: None,
        });
        store
            .execution_group_create(&group, executions.collect())
            .await
            .unwrap();
        let managers = (0..MANAGERS).map(|_| store.executions_promote());
        join_all(managers)
            .await
            .into_iter()
            .for_each(|promoted| promoted.unwrap());
        let expected = [vec!["pending"; 3], vec!["queued"; 9]].concat();
        assert_eq!(statuses(&store, group.id).await, expected, "round {round}");

        // Some executions end while a user cancels the rest and sets the success group.
        let mut claims = Vec::new();
        for claimable in store.executions_claimable(&[]).await.unwrap() {
            claims.push(
                store
                    .execution_claim(claimable.id, claimable.owner_epoch, "node1", "h")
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
        let target = proofs::object_with_id(TENANT, ExecutionGroupId(group.id));
        let (ends, cancelled, changed) = tokio::join!(
            join_all(ends),
            store.execution_group_cancel(
                &target,
                *target.id(),
                &[ExecutionStatus::Pending],
                ExecutionStatus::Cancelling
            ),
            store.execution_group_change(&target, &good),
        );
        ends.into_iter()
            .chain([cancelled, changed])
            .for_each(|done| done.unwrap());
        // Executions that the group change started before the cancellation are now being cancelled.
        let after = statuses(&store, group.id).await;
        assert_eq!(
            after.iter().filter(|status| *status == "terminated").count(),
            3,
            "{after:?}"
        );
        assert!(!after.contains(&"queued".to_owned()), "{after:?}");
        for claimable in store.executions_claimable(&[]).await.unwrap() {
            let claim = store
                .execution_claim(claimable.id, claimable.owner_epoch, "node1", "h")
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
        .resource_get::<serde_json::Value>(Resource::DEPLOYMENT_GROUPS, &TenantScope::All, "good")
        .await
        .unwrap();
    // A group starts its executions in the given order.
    assert_eq!(good["deployment_ids"], json!(["d0", "d1", "d2"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_promotion_takes_a_part_of_a_large_backlog_and_the_work_of_other_tenants() {
    let (server, store) = database_with_deployments(251).await;
    let options = server.connection_string();
    let (client, connection) = tokio_postgres::connect(&options, tokio_postgres::NoTls).await.unwrap();
    Tasks::new("test").spawn("connection", connection);
    let backlog = "INSERT INTO tenants (name) VALUES ('small');
        UPDATE deployments SET tenant_name = 'small' WHERE id = 'd250';
        INSERT INTO executions (id, tenant_name, deployment_row_id, workflow_id, status, created_by, scheduled_for)
        SELECT gen_random_uuid(), tenant_name, row_id, 'install', 'scheduled', 0,
            now() - interval '1 hour' + row_id * interval '1 s' FROM deployments";
    client.batch_execute(backlog).await.unwrap();
    for expected in [(200, 1), (250, 1)] {
        store.executions_promote().await.unwrap();
        let pending = store.executions_claimable(&[]).await.unwrap();
        let of_tenant = |name: &str| pending.iter().filter(|execution| execution.tenant == name).count();
        assert_eq!((of_tenant(TENANT), of_tenant("small")), expected);
    }
}
