//! Tests the safeguards for executions and agents.

use conclave_store::AgentRow;
use conclave_testkit_store::proofs;

use super::*;

#[tokio::test]
async fn takeovers_count_only_in_quick_succession() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let mut counts = Vec::new();
    for window in [600, 600, 0, 600, 600, 600] {
        counts.push(
            store
                .execution_takeover_add(id, Duration::from_secs(window), 3)
                .await
                .unwrap(),
        );
    }
    assert_eq!(counts, [1, 2, 1, 2, 3, 1]);
}

#[tokio::test]
async fn agent_metrics_resolve_only_within_its_tenant() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    store.tenant_create(&proofs::cluster(), &"other".into()).await.unwrap();
    create_deployment_in(&store, "other", "xyz789").await;
    let is_found = async |sender, instance: &str| {
        store
            .metric_source_find(sender, &"dep".into(), &instance.into())
            .await
            .unwrap()
            .is_some()
    };
    assert!(is_found(None, "a_abc123").await);
    let agent = AgentRow {
        tenant: "other".into(),
        name: "a_xyz789".into(),
        host: "a_xyz789".into(),
        queue: "agent-other".into(),
        state: "started".into(),
        ..AgentRow::default()
    };
    store
        .agent_put(&proofs::object("other", "dep"), &"dep".into(), &agent)
        .await
        .unwrap();
    for sender in [Some("agent-other"), None] {
        assert!(
            is_found(sender, "b_xyz789").await && !is_found(sender, "a_abc123").await,
            "{sender:?}"
        );
    }
    assert!(!is_found(Some("agent-deleted"), "b_xyz789").await);
}
