//! Tests the leases that an operation gets together with its task.

use conclave_store::{DirectoryRequest, TaskLease, TaskOffer};
use futures::future::join_all;

use super::clock::connect;
use super::*;

fn task(worker: &str, token_hash: &str) -> TaskOffer {
    TaskOffer {
        id: OperationId(Uuid::now_v7()),
        worker: worker.into(),
        task: json!({}),
        is_resumed: false,
        token_hash: token_hash.into(),
    }
}

#[tokio::test]
async fn a_task_gets_the_directories_only_if_its_node_and_claim_hold_them() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "a").await.unwrap().unwrap();
    let check = async |claim: &ClaimedExecution, task: &TaskOffer, expected: TaskLease| {
        assert_eq!(
            store.lease_create(claim, task, "worker").await.unwrap(),
            expected,
            "{task:?}"
        );
        let leases = store.directory_renew(std::slice::from_ref(&task.token_hash)).await;
        assert_eq!(leases.unwrap() == 1, expected == TaskLease::WithDirectories, "{task:?}");
    };

    check(&claim, &task("node1", "first"), TaskLease::TaskOnly).await;
    let request = DirectoryRequest {
        deployment: claim.deployment_row_id,
        execution: id,
        token_hash: "first",
        node: "node1",
        owner_epoch: None,
        is_spread: false,
    };
    assert!(store.directory_acquire(&request).await.unwrap());

    let mut second = task("node1", "second");
    for _retry in 0..2 {
        check(&claim, &second, TaskLease::WithDirectories).await;
    }
    second.token_hash = "same operation".into();
    check(&claim, &second, TaskLease::Refused).await;
    check(&claim, &task("node2", "other node"), TaskLease::TaskOnly).await;

    let next = store.execution_claim(id, 1, "node1", "b").await.unwrap().unwrap();
    check(&next, &task("node1", "other claim"), TaskLease::TaskOnly).await;
    let deposed = store.lease_create(&claim, &task("node1", "deposed"), "worker").await;
    assert!(matches!(deposed, Err(StoreError::Fenced(_))), "{deposed:?}");
}

/// Returns the claim of a new execution, whose node `node1` holds the directories.
async fn claim_with_directories(store: &Store) -> ClaimedExecution {
    create_deployment(store).await;
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "a").await.unwrap().unwrap();
    let request = DirectoryRequest {
        deployment: claim.deployment_row_id,
        execution: id,
        token_hash: "holder",
        node: "node1",
        owner_epoch: None,
        is_spread: false,
    };
    assert!(store.directory_acquire(&request).await.unwrap());
    claim
}

/// Creates the tasks in one batch. On a runtime with one thread, all calls are queued before the batch starts.
async fn create_together(store: &Store, claim: &ClaimedExecution, tasks: &[TaskOffer]) -> Vec<Option<TaskLease>> {
    let results = join_all(tasks.iter().map(|task| store.lease_create(claim, task, "worker"))).await;
    results.into_iter().map(Result::ok).collect()
}

async fn has_lease(store: &Store, token_hash: &str) -> bool {
    store.directory_renew(&[token_hash.to_owned()]).await.unwrap() == 1
}

#[tokio::test]
async fn concurrent_operations_get_their_own_results_from_one_commit() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let claim = claim_with_directories(&store).await;
    let earlier = [task("node1", "retried"), task("node1", "taken")];
    create_together(&store, &claim, &earlier).await;
    let [retried, taken] = earlier;
    let rival = TaskOffer {
        token_hash: "rival".into(),
        ..taken
    };
    let resumed = TaskOffer {
        task: json!({"name": "resumed"}),
        is_resumed: true,
        ..task("node1", "resumed")
    };
    let tasks = [
        resumed,
        rival,
        task("node2", "elsewhere"),
        retried,
        task("node1", "new"),
    ];

    let with_directories = Some(TaskLease::WithDirectories);
    let expected = [
        with_directories,
        Some(TaskLease::Refused),
        Some(TaskLease::TaskOnly),
        with_directories,
        with_directories,
    ];
    assert_eq!(create_together(&store, &claim, &tasks).await, expected);
    let sql = "SELECT count(DISTINCT xmin::text) FROM remote_tasks WHERE token_hash <> 'taken'";
    let commits = connect(&server).await.query_one(sql, &[]).await.unwrap();
    assert_eq!(commits.get::<_, i64>(0), 1);
    for (task, lease) in tasks.iter().zip(expected) {
        let stored = store.remote_task_get(task.id).await.unwrap().unwrap();
        assert_eq!(stored.offer == *task, lease != Some(TaskLease::Refused), "{task:?}");
        assert_eq!(has_lease(&store, &task.token_hash).await, lease == with_directories);
    }

    let release = |token_hash| store.directory_release(claim.deployment_row_id, token_hash);
    for result in join_all(["new", "unknown", "resumed", "new"].map(release)).await {
        result.unwrap();
    }
    for (token_hash, is_kept) in [("new", false), ("resumed", false), ("retried", true), ("taken", true)] {
        assert_eq!(has_lease(&store, token_hash).await, is_kept, "{token_hash}");
    }
}

#[tokio::test]
async fn a_task_that_cannot_be_stored_does_not_fail_concurrent_ones() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let claim = claim_with_directories(&store).await;
    let unstorable = TaskOffer {
        task: json!("\0"),
        ..task("node1", "unstorable")
    };
    let results = create_together(&store, &claim, &[task("node1", "good"), unstorable]).await;
    assert_eq!(results, [Some(TaskLease::WithDirectories), None]);
}

#[tokio::test]
async fn only_one_of_two_concurrent_tasks_for_an_operation_is_created() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let claim = claim_with_directories(&store).await;
    let first = task("node1", "first");
    let second = TaskOffer {
        token_hash: "second".into(),
        ..first.clone()
    };
    let results = create_together(&store, &claim, &[first, second]).await;
    assert!(results.contains(&Some(TaskLease::WithDirectories)), "{results:?}");
    assert!(results.contains(&Some(TaskLease::Refused)), "{results:?}");
}

#[tokio::test]
async fn concurrent_readers_get_only_their_own_instances_and_hosts() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let host_b_on_a = "UPDATE node_instances SET host_id = 'a_abc123'";
    connect(&server).await.batch_execute(host_b_on_a).await.unwrap();
    let deployment = store.deployment_info_get(&TENANT.into(), &"dep".into()).await.unwrap();
    let read = async |id: &str| {
        let rows = store.instances_with_hosts(&deployment, &[id.to_owned()]).await.unwrap();
        rows.into_iter().map(|row| row.id).collect::<Vec<_>>().join(" ")
    };
    let found = join_all(["a_abc123", "missing", "b_abc123"].map(read)).await;
    assert_eq!(found, ["a_abc123", "", "a_abc123 b_abc123"]);
}

#[tokio::test]
async fn a_resume_keeps_the_lease_of_an_attempt_that_is_still_stopping() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let claim = claim_with_directories(&store).await;
    let stopping = task("node1", "stopping");
    store.lease_create(&claim, &stopping, "worker").await.unwrap();
    let cancelled = store.execution_finish(&claim, ExecutionStatus::Cancelled, None, &[]);
    cancelled.await.unwrap();
    // A resume in the first minute waits for the attempt instead.
    let backdate = "UPDATE executions SET ended_at = ended_at - interval '2 minutes'";
    connect(&server).await.batch_execute(backdate).await.unwrap();

    let proof = proofs::object_with_id(TENANT, claim.id);
    assert!(store.execution_resume(&proof, claim.id, "hash", true).await.unwrap());
    assert!(store.remote_task_get(stopping.id).await.unwrap().is_none());
    assert!(has_lease(&store, "stopping").await);
}
