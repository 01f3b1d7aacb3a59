//! Tests the leases that an operation gets together with its task.

use conclave_store::{DirectoryRequest, TaskLease, TaskOffer};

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
        assert_eq!(store.lease_create(claim, task).await.unwrap(), expected, "{task:?}");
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
    let deposed = store.lease_create(&claim, &task("node1", "deposed")).await;
    assert!(matches!(deposed, Err(StoreError::Fenced(_))), "{deposed:?}");
}
