//! Tests every query through which a manager finds work to start, in a held database.

use std::collections::BTreeSet;

use conclave_model::ExecutionGroupId;
use conclave_store::{NewPluginsUpdate, PolicyConditions, RecoveredStore, TaskOffer};
use conclave_testkit_store::proofs;

use super::clock::connect;
use super::*;

const SCHEDULE_SQL: &str =
    "INSERT INTO execution_schedules (deployment_row_id, id, created_by, workflow_id, parameters,
        execution_arguments, since, rule, slip, stop_on_fail, enabled, next_occurrence)
    SELECT row_id, 'nightly', 0, 'install', '{}', '{}', now(), '{}', 0, false, true, now() FROM deployments";

fn forced() -> NewExecution {
    NewExecution {
        force: true,
        ..new_execution(ExecutionId(Uuid::now_v7()))
    }
}

/// Creates one piece of each kind of work.
async fn busy_database(server: &TestDatabase) -> Store {
    let store = store(server).await;
    create_deployment(&store).await;
    let running = forced();
    store.execution_create(&running).await.unwrap();
    let claim = store
        .execution_claim(running.id, 0, "lost", "hash")
        .await
        .unwrap()
        .unwrap();
    let offer = TaskOffer {
        id: OperationId(Uuid::now_v7()),
        worker: "node1".into(),
        task: json!({}),
        is_resumed: false,
        token_hash: "offer".into(),
    };
    assert!(store.remote_task_offer(&claim, &offer).await.unwrap());
    let due = NewExecution {
        scheduled_for: Some(jiff::Timestamp::UNIX_EPOCH),
        ..forced()
    };
    store.execution_create(&due).await.unwrap();
    let update = NewPluginsUpdate {
        id: Uuid::now_v7(),
        execution: ExecutionId(Uuid::now_v7()),
        tenant: proofs::tenant(TENANT),
        blueprint: "bp".into(),
        is_forced: false,
        auto_correct_types: false,
        all_tenants: false,
        other_tenants: Vec::new(),
        plan: Some(json!({})),
    };
    store.plugins_update_create(&update, &[]).await.unwrap();
    connect(server).await.batch_execute(SCHEDULE_SQL).await.unwrap();
    store
}

async fn held_database(server: &TestDatabase) -> Store {
    let store = busy_database(server).await;
    let recovered = RecoveredStore(connect(server).await);
    recovered.hold(conclave_testkit::TestPostgres::USER).await.unwrap();
    store
}

/// Returns the kinds of work that a manager would start now.
async fn startable(store: &Store) -> BTreeSet<&'static str> {
    store.executions_promote().await.unwrap();
    let claimable = store.executions_claimable(&[]).await.unwrap();
    let probe = store.probe_session().await.unwrap();
    let conditions = PolicyConditions {
        group: "hosts",
        policy: "silent",
        subject: "host",
        interval: 0.0,
        started: None,
        quiet_period: 0.0,
    };
    let kinds = [
        (
            "resumed execution",
            claimable.iter().any(|execution| execution.owner.is_some()),
        ),
        (
            "waiting execution",
            claimable.iter().any(|execution| execution.owner.is_none()),
        ),
        (
            "offered operation",
            !store.remote_tasks_open("node1").await.unwrap().is_empty(),
        ),
        (
            "plugin update",
            !store.plugins_updates_active().await.unwrap().is_empty(),
        ),
        ("schedule", !store.schedules_poll(&[]).await.unwrap().is_empty()),
        (
            "warning about stuck executions",
            !probe.active_executions().await.unwrap().is_empty(),
        ),
        ("hook", !store.hold_exists().await.unwrap()),
        ("policy", store.policy_fire(conditions, &[forced()], &[]).await.unwrap()),
    ];
    kinds
        .into_iter()
        .filter(|(_, starts)| *starts)
        .map(|(kind, _)| kind)
        .collect()
}

#[tokio::test]
async fn no_kind_of_work_starts_until_the_hold_ends() {
    let server = TestDatabase::create().await;
    let store = held_database(&server).await;
    assert_eq!(startable(&store).await, BTreeSet::new());
    let work = store.held_work().await.unwrap();
    assert_eq!((work.executions.len(), work.schedules.len()), (3, 1), "{work:?}");
    store.hold_end().await.unwrap();
    assert_eq!(startable(&store).await.len(), 8);
    assert_eq!(store.held_work().await.unwrap(), Default::default());
}

#[tokio::test]
async fn holding_a_running_cluster_fences_its_executions_and_stops_their_operations() {
    let server = TestDatabase::create().await;
    let store = busy_database(&server).await;
    let running = forced();
    store.execution_create(&running).await.unwrap();
    let claim = store.execution_claim(running.id, 0, "node1", "token").await;
    let claim = claim.unwrap().unwrap();
    let task = TaskOffer {
        id: OperationId(Uuid::now_v7()),
        worker: "node1".into(),
        task: json!({}),
        is_resumed: false,
        token_hash: "lease".into(),
    };
    store.lease_create(&claim, &task, "worker").await.unwrap();
    let leases = [task.token_hash];
    assert_eq!(store.leases_renew(&leases).await.unwrap(), leases);

    store.hold_begin().await.unwrap();
    assert_eq!(startable(&store).await, BTreeSet::new());
    assert!(store.leases_renew(&leases).await.unwrap().is_empty());
    let status = store.execution_status_owned(&claim).await;
    assert!(matches!(status, Err(StoreError::Fenced(_))), "{status:?}");

    store.execution_create(&forced()).await.unwrap();
    store.hold_begin().await.unwrap();
    assert_eq!(startable(&store).await, BTreeSet::new());

    store.hold_end().await.unwrap();
    let claimable = store.executions_claimable(&[]).await.unwrap();
    assert!(claimable.iter().any(|execution| execution.id == running.id));
}

#[tokio::test]
async fn held_executions_are_released_and_cancelled_one_by_one() {
    let server = TestDatabase::create().await;
    let store = held_database(&server).await;
    let held = store.held_work().await.unwrap().executions;
    let [running, due, update] = [0, 1, 2].map(|index| ExecutionId(held[index].id));
    assert_eq!(
        store
            .held_executions_cancel(&proofs::cluster(), &[running, update])
            .await
            .unwrap(),
        2
    );
    assert_eq!(
        store
            .held_executions_cancel(&proofs::cluster(), &[running])
            .await
            .unwrap(),
        0
    );
    for (id, status) in [
        (running, ExecutionStatus::Cancelled),
        (update, ExecutionStatus::Cancelling),
    ] {
        assert_eq!(store.execution_get(&TENANT.into(), id).await.unwrap().status, status);
    }
    let offers = store.remote_tasks_open("node1").await.unwrap();
    assert!(offers.iter().all(|offer| !offer.should_run));

    store.held_executions_release(&proofs::cluster(), &[due]).await.unwrap();
    store.executions_promote().await.unwrap();
    let claimable = store.executions_claimable(&[]).await.unwrap();
    assert_eq!(Vec::from_iter(claimable.iter().map(|execution| execution.id)), [due]);
    store.held_schedules_disable(&proofs::cluster()).await.unwrap();
    store.hold_end().await.unwrap();
    assert!(store.schedules_poll(&[]).await.unwrap().is_empty());
}

#[tokio::test]
async fn cancelling_a_held_parent_or_group_cancels_its_members() {
    for cancels_group in [false, true] {
        let server = TestDatabase::create().await;
        let store = held_database(&server).await;
        let held = store.held_work().await.unwrap().executions;
        let [parent, child] = [held[0].id, held[1].id];
        let sql = format!(
            "INSERT INTO execution_groups (id, tenant_name, created_by, workflow_id, concurrency, visibility)
                VALUES ('{parent}', '{TENANT}', 0, 'uninstall', 1, 'tenant');
            UPDATE executions SET execution_group_id = '{parent}' WHERE id = '{child}'"
        );
        connect(&server).await.batch_execute(&sql).await.unwrap();
        if cancels_group {
            let to = ExecutionStatus::Cancelling;
            let group = ExecutionGroupId(parent);
            store
                .execution_group_cancel(&proofs::object_with_id(TENANT, group), group, &[], to)
                .await
                .unwrap();
        } else {
            store
                .held_executions_cancel(&proofs::cluster(), &[ExecutionId(parent)])
                .await
                .unwrap();
        }
        let status = store
            .execution_get(&TENANT.into(), ExecutionId(child))
            .await
            .unwrap()
            .status;
        assert_eq!(status, ExecutionStatus::Cancelled);
        let held = store.held_work().await.unwrap().executions;
        assert!(held.iter().all(|execution| execution.id != child));
    }
}
