//! Tests the conditions of a policy's firing, and the stored auto-heal decision (docs/applications/policies.md).

use conclave_model::PolicyAction;
use conclave_policies::healing::{HealStatus, Record};
use conclave_store::{HealKey, HealRecordChange, HealRound, PolicyConditions};

use super::clock::connect;
use super::*;

const HOST: &str = "a_abc123";

fn conditions(subject: &str) -> PolicyConditions<'_> {
    PolicyConditions {
        group: "hosts",
        policy: "silent",
        subject,
        interval: 3.0 * 3600.0,
        started: None,
        quiet_period: 0.0,
    }
}

/// Fires a policy whose cooldown is three hours, and returns whether it has started a workflow.
async fn fire(store: &Store, subject: &str) -> bool {
    let id = ExecutionId(Uuid::now_v7());
    let execution = NewExecution {
        force: true,
        ..new_execution(id)
    };
    let has_fired = store.policy_fire(conditions(subject), &[execution], &[]).await.unwrap();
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

#[tokio::test]
async fn a_paused_policy_does_not_fire_and_an_error_is_shown_until_it_fires() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let add_policy = r#"UPDATE deployments SET groups = '{"hosts": {"policies": {"silent": {"type": "t"}}}}'"#;
    connect(&server).await.batch_execute(add_policy).await.unwrap();
    let mut listed = conclave_store::HostCache::default();
    let row = store.policy_deployments_refresh(&mut listed).await.unwrap()[0];
    let deployment = store.policy_deployment_get(row).await.unwrap().unwrap();
    let current = async || {
        store
            .policy_states(&deployment.tenant, &deployment.id)
            .await
            .unwrap()
            .remove(0)
    };
    store
        .policy_error_set(&deployment, "hosts", "silent", "no such workflow")
        .await
        .unwrap();
    let policy = current().await;
    assert_eq!(policy.reason, "no such workflow");

    let target = proofs::object(TENANT, "dep");
    store
        .policy_change(&target, &policy, PolicyAction::Pause)
        .await
        .unwrap();
    assert!(!fire(&store, HOST).await);
    store
        .policy_change(&target, &policy, PolicyAction::Resume)
        .await
        .unwrap();
    assert!(fire(&store, HOST).await);
    assert_eq!(current().await.state.as_str(), "watching");
}

#[tokio::test]
async fn heal_rounds_are_fenced_and_see_the_intended_state() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let deployment = client
        .query_one("SELECT row_id FROM deployments", &[])
        .await
        .unwrap()
        .get(0);
    let record = Record::default();
    let change = |record| {
        let key = HealKey {
            deployment,
            group_name: "hosts".into(),
            policy: "silent".into(),
            host: HOST.into(),
        };
        [HealRecordChange {
            key,
            record,
            is_release_handled: false,
        }]
    };
    let start = async |round: &mut HealRound| {
        let executions = [new_execution(ExecutionId(Uuid::now_v7()))];
        store
            .heal_start(round, deployment, &record, conditions(HOST), &executions, &[])
            .await
            .unwrap()
    };
    let mut round = store.heal_round_begin().await.unwrap();
    let mut outdated = round.clone();
    assert!(
        store
            .heal_round_commit(&mut round, "node1", &change(Some(record.clone())))
            .await
            .unwrap()
    );
    assert!(!start(&mut outdated).await);
    let mut before_start = store.heal_round_begin().await.unwrap();
    assert!(start(&mut round).await);
    assert!(
        !store
            .heal_round_commit(&mut before_start, "node2", &change(None))
            .await
            .unwrap()
    );

    let status = async || store.heal_records(&[deployment]).await.unwrap()[0].heal.unwrap().status;
    assert_eq!(status().await, HealStatus::Running);
    let fail = "UPDATE executions SET status = 'failed', ended_at = now() WHERE status = 'pending';
        UPDATE node_instances SET state = 'started'";
    client.batch_execute(fail).await.unwrap();
    assert_eq!(status().await, HealStatus::Failed);

    let is_stopped = async || store.heal_instances(&[deployment], &[deployment]).await.unwrap()[0].is_stopped;
    assert!(!is_stopped().await);
    let stop = NewExecution {
        workflow: "stop".into(),
        ..new_execution(ExecutionId(Uuid::now_v7()))
    };
    store.execution_create(&stop).await.unwrap();
    assert!(is_stopped().await);
    let finish = r#"UPDATE executions SET status = 'terminated', ended_at = now() WHERE status = 'pending';
        UPDATE node_instances SET system_properties = '{"service_state": "stopped"}'"#;
    client.batch_execute(finish).await.unwrap();
    assert!(is_stopped().await);
    assert_eq!(status().await, HealStatus::Abandoned);

    assert!(!store.heal_is_blocked(deployment, HOST).await.unwrap());
    let blocked = change(Some(Record {
        is_blocked: true,
        ..Record::default()
    }));
    assert!(store.heal_round_commit(&mut round, "node1", &blocked).await.unwrap());
    assert!(store.heal_is_blocked(deployment, HOST).await.unwrap());
    assert!(!store.heal_is_blocked(deployment, "other").await.unwrap());

    assert!(
        store
            .heal_round_commit(&mut round, "node1", &change(None))
            .await
            .unwrap()
    );
    assert!(store.heal_records(&[deployment]).await.unwrap().is_empty());
}
