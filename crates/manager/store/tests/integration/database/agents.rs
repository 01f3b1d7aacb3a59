//! Tests the liveness of agents, and the adoption of their tasks.

use conclave_attempts::AgentSession;
use conclave_store::{AgentHeartbeat, AgentRow, TaskOffer};

use super::clock::connect;
use super::*;

pub(super) const QUEUE: &str = "agent-a";

pub(super) async fn start_agent(store: &Store) {
    create_deployment(store).await;
    let agent = AgentRow {
        tenant: TENANT.into(),
        name: "a_abc123".into(),
        host: "a_abc123".into(),
        queue: QUEUE.into(),
        heartbeat: 300,
        ..AgentRow::default()
    };
    let proof = proofs::object(TENANT, "dep");
    store.agent_put(&proof, &"dep".into(), &agent).await.unwrap();
    let session = AgentSession {
        incarnation: "first".into(),
        ..AgentSession::default()
    };
    let heartbeat = AgentHeartbeat {
        session: &session,
        version: "1",
        system: "linux",
        interval: None,
        has_broker: Some(true),
    };
    assert!(store.agent_heartbeat(&agent, heartbeat).await.unwrap());
    let is_granted_again = store.agent_heartbeat(&agent, heartbeat).await.unwrap();
    assert!(!is_granted_again, "the session has changed since the agent was read");
}

#[tokio::test]
async fn an_agent_is_alive_only_with_both_channels() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    start_agent(&store).await;
    assert_eq!(store.agents_to_ping().await.unwrap(), (Vec::new(), Some(300)));
    assert_eq!(store.agent_endpoints().await.unwrap()[0].heartbeat, Some(300));
    let age = "UPDATE agents SET life = $1, last_seen = now() - $2::int * interval '1 hour',
        broker_seen_at = now() - interval '1 hour', broker_checked_at = now() - interval '1 hour'";
    for (incarnation, silent_hours, responds, is_alive, has_contact) in [
        (Some("first"), 0, true, true, true),
        (Some("first"), 0, false, false, true),
        (Some("first"), 1, true, false, true),
        (Some("first"), 1, false, false, false),
        (None, 1, true, true, true),
        (None, 1, false, false, false),
    ] {
        client.execute(age, &[&incarnation, &silent_hours]).await.unwrap();
        let (queues, _) = store.agents_to_ping().await.unwrap();
        assert_eq!(queues, [QUEUE]);
        store.agents_pinged(&queues, &[responds]).await.unwrap();
        let agent = store.agent_find(QUEUE).await.unwrap().unwrap();
        assert_eq!(
            (agent.is_alive, agent.has_contact),
            (is_alive, has_contact),
            "{agent:?}"
        );
    }
}

#[tokio::test]
async fn an_unknown_task_passes_to_its_retries_and_its_resume() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    start_agent(&store).await;
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "a").await.unwrap().unwrap();
    let [first, second, third, other] = std::array::from_fn(|_| OperationId(Uuid::now_v7()));
    let offer = TaskOffer {
        id: first,
        worker: QUEUE.into(),
        task: json!({"instance": "a", "retry_number": 0}),
        is_resumed: false,
        token_hash: "token".into(),
    };
    assert!(store.remote_task_offer(&claim, &offer).await.unwrap());
    assert!(!store.remote_task_take("token", "token", "clone").await.unwrap());
    assert!(store.remote_task_take("token", "token", "first").await.unwrap());
    let task = store.remote_tasks_claimed(QUEUE, "a").await.unwrap().remove(0);

    let unrelated = json!({"instance": "b", "retry_number": 1});
    let plugin_retry = json!({"instance": "a", "retry_number": 1});
    let builtin_retry = json!({"instance": "a", "retry_number": 2, "retried_task": second});
    for (attempt, call) in [(second, &plugin_retry), (third, &builtin_retry)] {
        assert!(!store.remote_task_adopt(&claim, attempt, call).await.unwrap());
        assert!(store.remote_task_mark_unknown(&claim, &task).await.unwrap());
        assert!(!store.remote_task_adopt(&claim, other, &unrelated).await.unwrap());
        assert!(store.remote_task_adopt(&claim, attempt, call).await.unwrap());
        assert!(!store.remote_task_get(attempt).await.unwrap().unwrap().is_superseded);
    }

    assert!(store.remote_task_mark_unknown(&claim, &task).await.unwrap());
    store
        .execution_finish(&claim, ExecutionStatus::Failed, None, &[])
        .await
        .unwrap();
    store.remote_task_reply(QUEUE, "token", "result").await.unwrap();
    let plan_cleanup = format!(
        "UPDATE executions SET ended_at = ended_at - interval '1 day';
        INSERT INTO tasks_graphs (id, execution_id, name) VALUES ('{id}', '{id}', 'install');
        INSERT INTO operations (id, tasks_graph_id, position, name, type, state, parameters)
        VALUES ('{third}', '{id}', 0, '', 'RemoteWorkflowTask', 'pending', '{{}}'),
            ('{other}', '{id}', 1, '', 'SubgraphTask', 'pending', jsonb_build_object('precedes', '{third}'))"
    );
    client.batch_execute(&plan_cleanup).await.unwrap();
    store.remote_tasks_clear().await.unwrap();
    let proof = proofs::object_with_id(TENANT, id);
    assert!(store.execution_resume(&proof, id, "hash", false).await.unwrap());
    let epoch = client
        .query_one("SELECT max(owner_epoch) FROM executions", &[])
        .await
        .unwrap();
    let claim = store
        .execution_claim(id, epoch.get(0), "node1", "b")
        .await
        .unwrap()
        .unwrap();
    assert!(store.remote_task_adopt(&claim, third, &builtin_retry).await.unwrap());
    let task = store.remote_task_get(third).await.unwrap().unwrap();
    assert_eq!(task.reply.as_deref(), Some("result"));
    assert!(task.is_superseded);
}
