//! Tests the queue of event hooks.

use conclave_model::TenantName;

use super::clock::connect;
use super::*;

const LEASE: Duration = Duration::from_secs(600);

async fn change_status(session: &tokio_postgres::Client, statuses: &[&str]) {
    for status in statuses {
        let sql = "UPDATE executions SET status = $1 WHERE workflow_id = 'install'";
        session.execute(sql, &[status]).await.unwrap();
    }
}

#[tokio::test]
async fn a_hook_event_stays_queued_until_an_attempt_finishes_it() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    store.hook_manager_set("node1", true, &[]).await.unwrap();
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let queued = NewExecution {
        queue: true,
        workflow: "uninstall".into(),
        ..new_execution(ExecutionId(Uuid::now_v7()))
    };
    store.execution_create(&queued).await.unwrap();

    // A session of the previous release queues nothing, and neither does a cluster without hooks.
    let session = connect(&server).await;
    change_status(&session, &["failed", "pending"]).await;
    session.batch_execute("SET conclave.queues_hooks = on").await.unwrap();
    change_status(
        &session,
        &["started", "cancelling", "cancelled", "pending", "failed", "terminated"],
    )
    .await;
    store.hook_manager_set("node1", false, &[]).await.unwrap();
    change_status(&session, &["failed"]).await;
    session.batch_execute("DELETE FROM deployments").await.unwrap();

    let previous = TenantName::default();
    assert!(
        store
            .hook_event_claim(&previous, &[TENANT.to_owned()], LEASE)
            .await
            .unwrap()
            .is_none()
    );
    let expired = store
        .hook_event_claim(&previous, &[], Duration::ZERO)
        .await
        .unwrap()
        .unwrap();
    let mut events = Vec::new();
    while let Some(event) = store.hook_event_claim(&previous, &[], LEASE).await.unwrap() {
        assert_eq!((event.deployment_id.as_str(), event.user_id), ("dep", Some(0)));
        events.push(event);
    }
    let types: Vec<&str> = events
        .iter()
        .map(|event| event.event_type.trim_start_matches("workflow_"))
        .collect();
    assert_eq!(types, ["queued", "started", "cancelled", "failed", "succeeded"]);
    assert!(!store.hook_event_postpone(&expired, LEASE).await.unwrap());
    assert_eq!(store.hook_events_expire().await.unwrap(), 0);
    for event in &events {
        assert!(store.hook_event_postpone(event, Duration::ZERO).await.unwrap());
        store.hook_event_finish(event).await.unwrap();
    }
    assert!(store.hook_event_claim(&previous, &[], LEASE).await.unwrap().is_none());
}

#[tokio::test]
async fn tenants_take_turns_in_the_hook_queue() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let fill = "INSERT INTO health.hook_events
            (event_type, tenant_name, execution_id, workflow_id, deployment_id, is_system_workflow)
        SELECT 'workflow_started', left(name, 1), gen_random_uuid(), 'install', name, false
        FROM unnest(ARRAY['b1', 'b2', 'b3', 'b4', 'c1', 'a1', 'a2']) name";
    connect(&server).await.batch_execute(fill).await.unwrap();
    let mut previous = TenantName::default();
    let mut order = Vec::new();
    while let Some(event) = store.hook_event_claim(&previous, &[], LEASE).await.unwrap() {
        previous = event.tenant_name;
        order.push(event.deployment_id);
    }
    assert_eq!(order, ["a1", "b1", "c1", "a2", "b2", "b3", "b4"]);
}
