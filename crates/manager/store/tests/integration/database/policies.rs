//! Tests the minimum interval between the firings of a policy (docs/applications/policies.md).

use conclave_store::PolicyConditions;

use super::clock::connect;
use super::*;

/// Fires a policy whose cooldown is three hours, and returns whether it has started a workflow.
async fn fire(store: &Store, subject: &str) -> bool {
    let conditions = PolicyConditions {
        subject,
        interval: 3.0 * 3600.0,
        started: None,
        quiet_period: 0.0,
    };
    let id = ExecutionId(Uuid::now_v7());
    let execution = NewExecution {
        force: true,
        ..new_execution(id)
    };
    let has_fired = store.policy_fire(conditions, &[execution], &[]).await.unwrap();
    let is_stored = store.execution_get(&TENANT.into(), id).await.is_ok();
    assert_eq!(is_stored, has_fired);
    has_fired
}

#[tokio::test]
async fn a_policy_fires_once_per_cooldown_for_each_subject() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let (first, second) = tokio::join!(fire(&store, "host1"), fire(&store, "host1"));
    assert_ne!(first, second, "exactly one of two concurrent firings must be accepted");
    assert!(fire(&store, "host2").await, "each subject has its own cooldown");

    let client = connect(&server).await;
    let pass_two_hours = "UPDATE policy_firings SET fired_at = fired_at - interval '2 hours'";
    client.batch_execute(pass_two_hours).await.unwrap();
    assert!(!fire(&store, "host1").await, "the cooldown has not ended");
    client.batch_execute(pass_two_hours).await.unwrap();
    assert!(
        fire(&store, "host1").await,
        "a rejected firing must not extend the cooldown"
    );
    assert!(!fire(&store, "host1").await, "an accepted firing starts a new cooldown");
}
