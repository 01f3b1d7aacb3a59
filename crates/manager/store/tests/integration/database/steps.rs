//! Tests the commit of an engine step with its log lines and leases, and the leases of a killed manager.

use conclave_store::{DirectoryRequest, ExecutionEnd, Masked, NewGraph, NewLease, StepCommit, TaskLease, TaskOffer};

use super::clock::connect;
use super::*;

struct Fixture {
    server: TestDatabase,
    store: Store,
    claim: ClaimedExecution,
    graph: NewGraph,
}

impl Fixture {
    /// Claims an execution whose graph of three operations is not stored yet.
    async fn new() -> Self {
        let server = TestDatabase::create().await;
        let store = store(&server).await;
        create_deployment(&store).await;
        let id = ExecutionId(Uuid::now_v7());
        store.execution_create(&new_execution(id)).await.unwrap();
        let claim = store.execution_claim(id, 0, "node1", "a").await.unwrap().unwrap();
        let operation = |_| StoredOperation {
            id: OperationId(Uuid::now_v7()),
            name: "create".into(),
            type_name: "RemoteWorkflowTask".into(),
            state: OperationState::Pending,
            dependencies: Vec::new(),
            parameters: json!({}),
            failure: None,
            is_outcome_unknown: None,
        };
        let graph = NewGraph {
            id: GraphId(Uuid::now_v7()),
            name: "install".into(),
            tasks: (0..3).map(operation).collect(),
        };
        Self {
            server,
            store,
            claim,
            graph,
        }
    }

    fn lease(&self, index: usize, token_hash: &str, incarnation: &str) -> NewLease {
        let task = TaskOffer {
            id: self.graph.tasks[index].id,
            worker: "node1".into(),
            task: json!({}),
            is_resumed: false,
            token_hash: token_hash.into(),
        };
        NewLease {
            task,
            incarnation: incarnation.into(),
        }
    }

    fn progress(&self, text: &str, states: &[OperationState]) -> Masked<Progress> {
        let mut progress = Progress::default();
        progress.events.push(event(self.claim.id, text));
        for (task, state) in self.graph.tasks.iter().zip(states) {
            progress.transitions.push(Transition {
                operation: task.id,
                state: *state,
                result: None,
                error: None,
            });
        }
        proofs::masked(progress)
    }

    async fn commit_twice(&self, step: StepCommit<'_>) -> Vec<TaskLease> {
        let granted = self.store.step_commit(&self.claim, step).await.unwrap();
        assert_eq!(self.store.step_commit(&self.claim, step).await.unwrap(), granted);
        granted
    }

    async fn first_step(&self, new_leases: &[NewLease]) -> Vec<TaskLease> {
        let progress = self.progress("step1", &[OperationState::Started]);
        let start = proofs::masked(event(self.claim.id, "start"));
        let step = StepCommit {
            start: Some(&start),
            new_graph: Some(&self.graph),
            new_leases,
            new_holder: Some("node1"),
            ..StepCommit::new(self.graph.id, &progress)
        };
        self.commit_twice(step).await
    }

    async fn acquire(&self, node: &str, token_hash: &str) {
        let request = DirectoryRequest {
            deployment: self.claim.deployment_row_id,
            execution: self.claim.id,
            token_hash,
            node,
            owner_epoch: None,
            is_spread: false,
        };
        assert!(self.store.directory_acquire(&request).await.unwrap());
    }

    /// Returns the execution's status and counters, its events, and the leases.
    async fn state(&self) -> String {
        let sql = "SELECT format('%s %s/%s %s %s', status, finished_operations, total_operations,
                ARRAY(SELECT message FROM events WHERE execution_id = $1 ORDER BY storage_id),
                ARRAY(SELECT token_hash FROM directories.leases ORDER BY 1))
            FROM executions WHERE id = $1";
        let client = connect(&self.server).await;
        client.query_one(sql, &[&self.claim.id.0]).await.unwrap().get(0)
    }
}

#[tokio::test]
async fn a_repeated_step_stores_its_lines_results_and_leases_once() {
    let test = Fixture::new().await;
    assert_eq!(
        test.first_step(&[test.lease(0, "a", "worker")]).await,
        [TaskLease::WithDirectories]
    );
    assert_eq!(test.state().await, "started 0/3 {start,step1} {a}");

    let progress = test.progress("step2", &[OperationState::Succeeded, OperationState::Started]);
    let second = StepCommit {
        lines: &[proofs::masked(event(test.claim.id, "line"))],
        ended_leases: &["a".to_owned()],
        new_leases: &[test.lease(1, "b", "worker")],
        ..StepCommit::new(test.graph.id, &progress)
    };
    let deposed = ClaimedExecution {
        owner_epoch: 0,
        ..test.claim.clone()
    };
    let fenced = test.store.step_commit(&deposed, second).await;
    assert!(matches!(fenced, Err(StoreError::Fenced(_))), "{fenced:?}");
    assert_eq!(test.state().await, "started 0/3 {start,step1} {a}");
    assert_eq!(test.commit_twice(second).await, [TaskLease::WithDirectories]);
    assert_eq!(test.state().await, "started 1/3 {start,step1,line,step2} {b}");

    let progress = test.progress("step3", &[OperationState::Succeeded; 2]);
    let end = ExecutionEnd {
        status: ExecutionStatus::Terminated,
        error: None,
        event: proofs::masked(event(test.claim.id, "end")),
    };
    let last = StepCommit {
        ended_leases: &["b".to_owned()],
        end: Some(&end),
        ..StepCommit::new(test.graph.id, &progress)
    };
    test.commit_twice(last).await;
    assert_eq!(
        test.state().await,
        "terminated 2/2 {start,step1,line,step2,step3,end} {}"
    );
}

#[tokio::test]
async fn a_step_does_not_take_directories_that_another_node_uses() {
    let test = Fixture::new().await;
    test.acquire("node2", "other").await;
    assert_eq!(
        test.first_step(&[test.lease(0, "a", "worker")]).await,
        [TaskLease::TaskOnly]
    );
    assert_eq!(test.state().await, "started 0/3 {start,step1} {other}");
}

#[tokio::test]
async fn a_worker_returns_only_the_leases_that_it_has_not_received() {
    let test = Fixture::new().await;
    let leases = [
        test.lease(0, "running", "old"),
        test.lease(1, "unstarted", "old"),
        test.lease(2, "newer", "new"),
    ];
    test.first_step(&leases).await;
    test.acquire("node1", &Store::taskless_lease_key("old")).await;
    let held = ["running".to_owned()];
    test.store
        .leases_return("node1", "old", &held, "interrupted")
        .await
        .unwrap();
    test.store.taskless_leases_return("new").await.unwrap();
    assert!(test.state().await.contains("old/"));
    test.store.taskless_leases_return("old").await.unwrap();
    assert_eq!(test.state().await, "started 0/3 {start,step1} {newer,running}");
    let mut renewed = test
        .store
        .leases_renew(&leases.map(|lease| lease.task.token_hash))
        .await
        .unwrap();
    renewed.sort();
    assert_eq!(renewed, ["newer", "running"]);
}
