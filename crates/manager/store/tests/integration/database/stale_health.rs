//! Tests which changes make the health of a deployment stale.

use conclave_model::HealthStatus;
use conclave_store::{Assessor, HealthAssessment};

use super::clock::connect;
use super::*;

const CHANGE_STATE: &str = "UPDATE node_instances SET state = state || '!'";

/// Consumes the marks, and returns whether a deployment was stale.
async fn take_stale(store: &Store, assessor: Assessor) -> bool {
    let stale = store.health_stale(assessor, i64::MAX).await.unwrap();
    assert!(store.health_store(&stale, &HealthAssessment::default()).await.unwrap());
    !stale.row_ids.is_empty()
}

#[tokio::test]
async fn only_the_changes_that_health_depends_on_mark_a_deployment() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    create_deployment(&store).await;
    assert!(take_stale(&store, Assessor::Request).await);
    assert!(!take_stale(&store, Assessor::Request).await);
    assert!(
        take_stale(&store, Assessor::Leader).await,
        "the leader must still report the change"
    );
    let operation = "INSERT INTO tasks_graphs (id, execution_id, name)
            SELECT id, id, 'graph' FROM executions WHERE deployment_row_id IS NOT NULL;
        INSERT INTO operations (id, tasks_graph_id, position, name, type, state)
            SELECT id, id, 0, 'step', 'RemoteWorkflowTask', 'pending' FROM tasks_graphs";
    let retry = r#"INSERT INTO operations (id, tasks_graph_id, position, name, type, state, parameters)
        SELECT gen_random_uuid(), tasks_graph_id, 1, name, type, state, '{"retry_number": 1}' FROM operations"#;
    let agent = "INSERT INTO agents (tenant_name, name, node_instance_id, queue, password_hash, settings, state,
            install_method, heartbeat, life, last_seen)
        SELECT tenant_name, id, id, id, '', '', 'started', 'remote', 3600, 'life', now() FROM node_instances";
    for (change, is_stale) in [
        ("UPDATE executions SET status = 'started', ended_at = NULL", true),
        (
            "UPDATE executions SET total_operations = 9, finished_operations = 1",
            false,
        ),
        (operation, false),
        (retry, true),
        ("UPDATE operations SET state = 'succeeded' WHERE position = 1", true),
        ("DELETE FROM executions WHERE deployment_row_id IS NOT NULL", true),
        (r#"UPDATE node_instances SET runtime_properties = '{"a": 1}'"#, false),
        ("UPDATE node_instances SET state = 'started'", true),
        ("DELETE FROM node_instances WHERE node_id = 'a'", true),
        (
            "INSERT INTO health.deployments SELECT tenant_name, id, 'failed', 'failed' FROM deployments",
            true,
        ),
        (agent, false),
        ("UPDATE agents SET last_seen = now() - interval '1 day'", true),
    ] {
        client.batch_execute(change).await.unwrap();
        assert_eq!(take_stale(&store, Assessor::Leader).await, is_stale, "{change}");
    }
}

#[tokio::test]
async fn an_assessment_loses_no_concurrent_change_and_replaces_no_newer_one() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    create_deployment(&store).await;
    let assessment = HealthAssessment::default();
    client.batch_execute(&format!("BEGIN; {CHANGE_STATE}")).await.unwrap();
    let first = store.health_stale(Assessor::Leader, i64::MAX).await.unwrap();
    client.batch_execute("COMMIT").await.unwrap();
    assert!(store.health_store(&first, &assessment).await.unwrap());
    drop(first);

    let outdated = store.health_stale(Assessor::Leader, i64::MAX).await.unwrap();
    let other_manager = server.store().await;
    assert!(take_stale(&other_manager, Assessor::Leader).await);
    assert!(!store.health_store(&outdated, &assessment).await.unwrap());
}

#[tokio::test]
async fn the_rounds_of_the_previous_release_bound_the_marks() {
    let server = TestDatabase::create().await;
    create_deployment(&store(&server).await).await;
    let client = connect(&server).await;
    for statement in [
        CHANGE_STATE,
        CHANGE_STATE,
        "DELETE FROM health.deployments WHERE id = 'deleted'",
    ] {
        client.batch_execute(statement).await.unwrap();
    }
    assert_eq!(client.query("TABLE health.stale_marks", &[]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_record_of_release_4_counts_until_its_deployment_has_a_summary() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    create_deployment(&store).await;
    let counts = async || {
        let statistics = store.work_statistics(&mut Default::default()).await.unwrap();
        json!(statistics.deployments)
    };
    let add_record = "INSERT INTO health.deployments SELECT tenant_name, id, 'failed', 'failed' FROM deployments";
    client.batch_execute(add_record).await.unwrap();
    assert_eq!(counts().await, json!({"failed": 1}));

    let add_summary = "INSERT INTO health.summaries
            SELECT row_id, tenant_name, id, visibility, created_by, '', 1, false, false, '{}', '', 0, now(), '', ''
            FROM deployments;
        INSERT INTO health.summary_counts
            SELECT health.facet(''), tenant_name, visibility, owner_id, urgency, 1 FROM health.summaries";
    client.batch_execute(add_summary).await.unwrap();
    assert_eq!(counts().await, json!({HealthStatus::ALL[1].as_str(): 1}));
}
