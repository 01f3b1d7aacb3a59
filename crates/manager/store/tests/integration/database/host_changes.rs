//! Tests which changes the jobs for agents and policies read, and which ones change the revision.

use conclave_store::{AgentHeartbeat, HostCache};

use super::agents::{QUEUE, start_agent};
use super::clock::connect;
use super::*;

async fn take_change(store: &Store, cache: &mut HostCache<()>) -> bool {
    let changes = cache.changes(store).await.unwrap();
    let has_changed = !changes.deployments.is_empty();
    cache.apply(changes, []);
    has_changed
}

#[tokio::test]
async fn a_cache_sees_each_change_of_agents_and_policies_once_after_its_commit() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    start_agent(&store).await;
    let mut cache = HostCache::default();
    assert!(take_change(&store, &mut cache).await);
    for (change, is_seen) in [
        ("UPDATE agents SET last_seen = now()", false),
        ("UPDATE agents SET state = 'stopped'", true),
        ("UPDATE agents SET queue = 'other'", true),
        (
            r#"UPDATE node_instances SET runtime_properties = '{"cloudify_agent": {}}'"#,
            true,
        ),
        ("UPDATE node_instances SET state = 'starting'", false),
        (
            r#"UPDATE deployments SET groups = '{"g": {"policies": {"p": {}}}}'"#,
            true,
        ),
        ("UPDATE node_instances SET state = 'started'", true),
        ("UPDATE executions SET status = 'failed'", true),
        (
            "INSERT INTO policy_pauses SELECT row_id, 'g', 'p', 'admin' FROM deployments",
            true,
        ),
        (
            "INSERT INTO policy_firings SELECT row_id, 'host' FROM deployments",
            true,
        ),
        (
            "INSERT INTO health.policy_errors SELECT row_id, 'g', 'p', 0, '' FROM deployments",
            true,
        ),
        (
            "INSERT INTO health.heal_records SELECT row_id, 'g', 'p', 'host', '{}' FROM deployments",
            true,
        ),
        ("UPDATE health.heal_records SET is_release_requested = true", true),
        ("UPDATE deployments SET groups = '{}'", true),
        ("DELETE FROM node_instances", true),
    ] {
        client.batch_execute(&format!("BEGIN; {change}")).await.unwrap();
        // A later transaction commits first.
        store.collection_postpone().await.unwrap();
        assert!(!take_change(&store, &mut cache).await, "{change}");
        client.batch_execute("COMMIT").await.unwrap();
        assert_eq!(take_change(&store, &mut cache).await, is_seen, "{change}");
    }
}

#[tokio::test]
async fn cached_accounts_and_counts_follow_an_agent() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    start_agent(&store).await;
    let mut accounts = HostCache::default();
    let mut endpoints = HostCache::default();
    let mut counts = HostCache::default();
    for (change, existing, started, nonresponsive, restored) in [
        ("UPDATE node_instances SET state = 'started'", 1, 1, 0, 0),
        ("UPDATE agents SET last_seen = now() - interval '1 day'", 1, 0, 1, 0),
        ("UPDATE agents SET state = 'restored'", 1, 0, 0, 1),
        ("UPDATE agents SET state = 'started', last_seen = now()", 1, 1, 0, 0),
        ("UPDATE agents SET state = 'deleted'", 0, 0, 0, 0),
    ] {
        client.batch_execute(change).await.unwrap();
        store.agent_accounts_refresh(&mut accounts).await.unwrap();
        store.agent_endpoints_refresh(&mut endpoints).await.unwrap();
        assert_eq!(
            [accounts.items().count(), endpoints.items().count()],
            [existing; 2],
            "{change}"
        );
        let statistics = store.work_statistics(&mut counts).await.unwrap();
        assert_eq!(statistics.started_agents, started, "{change}");
        assert_eq!(statistics.nonresponsive_agents, nonresponsive, "{change}");
        assert_eq!(statistics.restored_agents, restored, "{change}");
        let listed = endpoints.items().filter(|agent| agent.is_restored);
        assert_eq!(listed.count() as u64, restored, "{change}");
    }
}

/// The revision also counts the transactions of other tests, so this test reads the number that it subtracts.
#[tokio::test]
async fn only_contacts_and_heal_rounds_without_news_keep_the_revision() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    start_agent(&store).await;
    let uncounted = async || -> i64 {
        let sql = "SELECT sum(commits)::bigint FROM health.probes";
        client.query_one(sql, &[]).await.unwrap().get(0)
    };
    let agent = store.agent_find(QUEUE).await.unwrap().unwrap();
    let heartbeat = AgentHeartbeat {
        session: &agent.session,
        version: "1",
        system: "linux",
        interval: Some(300),
        has_broker: Some(true),
    };
    let mut cache = HostCache::default();
    for (earlier_state, is_routine) in [
        ("last_seen = now() - interval '1 min'", true),
        ("last_seen = now() - interval '1 day'", false),
        ("broker_seen_at = now() - interval '1 day'", false),
        ("version = '0'", false),
        ("system = NULL", false),
        ("heartbeat = 200", false),
        ("session = '{}'", false),
        ("state = 'restored'", false),
    ] {
        client
            .batch_execute(&format!("UPDATE agents SET {earlier_state}"))
            .await
            .unwrap();
        take_change(&store, &mut cache).await;
        let before = uncounted().await;
        assert!(store.agent_heartbeat(&agent, heartbeat).await.unwrap());
        assert_eq!(uncounted().await - before, i64::from(is_routine), "{earlier_state}");
        assert_eq!(cache.changes_with_contacts(&store).await.unwrap().deployments.len(), 1);
    }
    for has_responded in [true, false] {
        store.agents_pinged(&[QUEUE.into()], &[has_responded]).await.unwrap();
        assert_eq!(uncounted().await, 2);
    }
    let round = store.heal_round_begin().await.unwrap();
    for is_current in [true, false] {
        let is_stored = store.heal_round_commit(&mut round.clone(), "node1", &[]).await.unwrap();
        assert_eq!((is_stored, uncounted().await), (is_current, 3));
    }
}
