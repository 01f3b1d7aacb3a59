//! Tests the store against a real PostgreSQL server.

mod admission;
mod agents;
mod ancestry;
mod catalog;
mod clock;
mod hold;
mod hook_events;
mod host_changes;
mod leases;
mod outdated_updates;
mod plugins;
mod policies;
mod references;
mod retention;
mod safeguards;
mod schedule_backlog;
mod schema;
mod series_owners;
mod stale_health;
mod steps;
mod tables;
mod tokens;

use std::time::Duration;

use conclave_model::DeploymentId;
use conclave_store::{
    ClaimableExecution, ClaimedExecution, InstanceCheckResult, InstancePatch, ListQuery, NewBlueprint, NewDependency,
    NewDeployment, NewExecution, NewInstance, NewNode, NewUpdate, PlannedChanges, Progress, Resource, Store,
    StoreError, StoredOperation, TenantScope, TenantUser, Transition, UpdateEnd, UpdateStart, Visibility,
    request_transaction,
};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::fixtures::new_deployment;
use conclave_testkit_store::proofs;
use conclave_types::{EventKind, EventRecord, ExecutionId, ExecutionStatus, GraphId, OperationId, OperationState};
use serde_json::{Value, json};
use uuid::Uuid;

const TENANT: &str = "default_tenant";

fn admin_in(tenant: &str) -> TenantUser {
    TenantUser {
        tenant: tenant.into(),
        user: "admin".into(),
    }
}

fn scope() -> TenantScope {
    (&admin_in(TENANT)).into()
}

fn tenant_query() -> ListQuery {
    ListQuery::all(scope())
}

async fn store(server: &TestDatabase) -> Store {
    let store = server.store().await;
    // Migrating again, as the next manager would, finds the schema up to date.
    store.migrate().await.unwrap();
    store
}

async fn create_deployment(store: &Store) {
    create_deployment_in(store, TENANT, "abc123").await;
}

async fn create_deployment_in(store: &Store, tenant: &str, suffix: &str) {
    let blueprint = NewBlueprint {
        tenant: proofs::tenant(tenant),
        id: "bp".into(),
        visibility: Visibility::TENANT,
        main_file_name: "blueprint.yaml".into(),
        description: None,
        plan: Ok(json!({"nodes": []})),
        labels: Vec::new(),
        upload_execution: ExecutionId(Uuid::now_v7()),
    };
    store.blueprint_create(&blueprint).await.unwrap();
    let duplicate = NewBlueprint {
        upload_execution: ExecutionId(Uuid::now_v7()),
        ..blueprint
    };
    assert!(matches!(
        store.blueprint_create(&duplicate).await,
        Err(StoreError::Conflict(_))
    ));
    let node = |id: &str| NewNode {
        id: id.into(),
        type_name: "t".into(),
        type_hierarchy: json!(["t"]),
        host_id: None,
        properties: json!({}),
        operations: json!({}),
        relationships: json!([]),
        plugins: json!([]),
        plugins_to_install: json!([]),
        instance_counts: [1, 1, 1, 0, -1],
    };
    let instance = |node: &str| NewInstance {
        id: format!("{node}_{suffix}"),
        node_id: node.into(),
        index: 1,
        host_id: None,
        relationships: json!([]),
        scaling_groups: json!([]),
    };
    let deployment = NewDeployment {
        nodes: vec![node("a"), node("b")],
        instances: vec![instance("a"), instance("b")],
        ..new_deployment(tenant, "dep", "bp")
    };
    store.deployment_create(&deployment).await.unwrap();
}

fn new_execution(id: ExecutionId) -> NewExecution {
    NewExecution {
        id,
        deployment: proofs::object(TENANT, "dep"),
        workflow: "install".into(),
        parameters: json!({}),
        creator: 0,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_dependents: false,
        queue: false,
        approval: conclave_store::ApprovalRule::Never,
        scheduled_for: None,
        group: None,
        wait_after_fail: 600,
        token_hash: "h".into(),
    }
}

fn event(execution_id: ExecutionId, text: &str) -> EventRecord {
    let kind = EventKind::Event {
        event_type: "workflow_started".into(),
    };
    let at = "2026-01-02T03:04:05.678Z".parse().unwrap();
    EventRecord {
        message: text.into(),
        ..EventRecord::new(Uuid::now_v7(), execution_id, kind, at)
    }
}

#[tokio::test]
async fn lists_filter_sort_and_page() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let nodes = store
        .list::<Value>(Resource::NODES, &tenant_query().with("deployment_id", "dep"))
        .await
        .unwrap();
    assert_eq!((nodes.total, nodes.items[0]["id"].as_str()), (2, Some("a")));
    let query = ListQuery {
        sort: vec![("id".into(), true)],
        size: Some(1),
        ..tenant_query()
    };
    let last = store.list::<Value>(Resource::NODE_INSTANCES, &query).await.unwrap();
    assert_eq!((last.total, last.items[0]["id"].as_str()), (2, Some("b_abc123")));
    let other = ListQuery::all((&admin_in("other")).into());
    assert_eq!(
        store.list::<Value>(Resource::DEPLOYMENTS, &other).await.unwrap().total,
        0
    );
    let wrong = store
        .list::<Value>(Resource::NODES, &tenant_query().with("id; DROP TABLE nodes", "x"))
        .await;
    assert!(matches!(wrong, Err(StoreError::BadQuery(_))));
    let blueprint = store
        .resource_get::<Value>(Resource::BLUEPRINTS, &scope(), "bp")
        .await
        .unwrap();
    assert_eq!(
        (
            blueprint["state"].as_str(),
            blueprint["upload_execution"]["status"].as_str()
        ),
        (Some("uploaded"), Some("terminated"))
    );
    assert!(matches!(
        store
            .blueprint_delete(&proofs::object(TENANT, "bp"), false)
            .await,
        Err(StoreError::InUse(text)) if text.ends_with("ids: dep")
    ));
}

#[tokio::test]
async fn a_workflow_holds_no_connection_while_a_request_locks_its_deployment() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "hash").await.unwrap().unwrap();
    let request = async {
        let queued = NewExecution {
            queue: true,
            token_hash: "other".into(),
            ..new_execution(ExecutionId(Uuid::now_v7()))
        };
        store.execution_create(&queued).await?;
        let update = request_transaction::outside(store.update_end(&claim, true)).await;
        let scaling = request_transaction::outside(store.modification_end(&claim, true)).await;
        assert!(update.unwrap_err().is_unavailable() && scaling.unwrap_err().is_unavailable());
        Ok::<_, StoreError>(())
    };
    request_transaction::run(Box::pin(request)).await.unwrap();
    store.update_end(&claim, true).await.unwrap();
}

#[tokio::test]
async fn deposed_owner_cannot_write() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let second = new_execution(ExecutionId(Uuid::now_v7()));
    assert!(
        matches!(store.execution_create(&second).await, Err(StoreError::Conflict(_))),
        "a deployment has only one active execution"
    );
    let claimable_excluding = async |name: &str| store.executions_claimable(&[name.to_owned()]).await.unwrap();
    let claimable = |owner_epoch, owner: Option<&str>| ClaimableExecution {
        holder: None,
        id,
        tenant: TENANT.into(),
        owner_epoch,
        owner: owner.map(str::to_owned),
    };
    assert_eq!(claimable_excluding("node1").await, [claimable(0, None)]);
    let first = store.execution_claim(id, 0, "node1", "a").await.unwrap().unwrap();
    assert_eq!(
        store.execution_claim(id, 0, "node2", "b").await.unwrap(),
        None,
        "a claim is a compare-and-set"
    );
    let task = StoredOperation {
        id: OperationId(Uuid::now_v7()),
        name: "create".into(),
        type_name: "RemoteWorkflowTask".into(),
        state: OperationState::Pending,
        dependencies: vec![OperationId(Uuid::now_v7())],
        parameters: json!({"x": 1}),
        failure: None,
        is_outcome_unknown: None,
    };
    store
        .execution_begin(&first, &[proofs::masked(event(id, "start"))])
        .await
        .unwrap();
    let graph = GraphId(Uuid::now_v7());
    for _repetition in 0..2 {
        let tasks = std::slice::from_ref(&task);
        store
            .graph_create(&first, graph, "install", tasks.iter().cloned().map(Ok), None)
            .await
            .unwrap();
    }
    assert_eq!(claimable_excluding("node1").await, []);
    assert_eq!(claimable_excluding("node2").await, [claimable(1, Some("node1"))]);
    let next = store.execution_claim(id, 1, "node2", "c").await.unwrap().unwrap();
    assert_eq!(next.status, ExecutionStatus::Started);
    let done = Transition {
        operation: task.id,
        state: OperationState::Succeeded,
        result: None,
        error: None,
    };
    let check_result = |value: Value| InstanceCheckResult {
        instance: "a_abc123".into(),
        path: vec!["status".into()],
        value,
    };
    let step = |text: &str| {
        proofs::masked(Progress {
            transitions: vec![done.clone()],
            check_results: vec![check_result(json!({"ok": false})), check_result(json!({"ok": true}))],
            events: vec![event(id, text)],
            ..Progress::default()
        })
    };
    let late = store.progress_commit(&first, graph, &step("late")).await;
    assert!(matches!(late, Err(StoreError::Fenced(_))));
    assert_eq!(
        store.graph_get(id, "install").await.unwrap().unwrap().operations,
        vec![task.clone()],
        "the fenced step wrote nothing"
    );
    let progress = step("done");
    for _repetition in 0..2 {
        store.progress_commit(&next, graph, &progress).await.unwrap();
    }
    let instance = store
        .resource_get::<Value>(Resource::NODE_INSTANCES, &scope(), "a_abc123")
        .await
        .unwrap();
    assert_eq!(instance["system_properties"]["status"]["ok"], true);
    assert!(instance["system_properties"]["previous_status"].is_object());
    store
        .execution_finish(
            &next,
            ExecutionStatus::Terminated,
            None,
            &[proofs::masked(event(id, "end"))],
        )
        .await
        .unwrap();
    assert_eq!(
        store.execution_claim(id, next.owner_epoch, "node1", "d").await.unwrap(),
        None,
        "an execution cannot be claimed after it has ended"
    );
    let events = store
        .list::<Value>(Resource::EVENTS, &tenant_query().with("execution_id", &id.to_string()))
        .await
        .unwrap();
    let messages: Vec<_> = events
        .items
        .iter()
        .map(|event| event["message"].as_str().unwrap())
        .collect();
    assert_eq!(messages, ["start", "done", "end"]);
    assert_eq!(events.items[0]["reported_timestamp"], "2026-01-02T03:04:05.678Z");
    let execution = store
        .resource_get::<Value>(Resource::EXECUTIONS, &scope(), &id.to_string())
        .await
        .unwrap();
    assert_eq!(
        (
            execution["status_display"].as_str(),
            execution["finished_operations"].as_i64()
        ),
        (Some("completed"), Some(1))
    );

    let all = ListQuery::all(TenantScope::All);
    let remaining = async || {
        let events = all.clone().with("execution_id", &id.to_string());
        let operations = all.clone().with("graph_id", &graph.to_string());
        let events = store.list::<Value>(Resource::EVENTS, &events).await.unwrap().total;
        (
            events,
            store
                .list::<Value>(Resource::OPERATIONS, &operations)
                .await
                .unwrap()
                .total,
        )
    };
    assert_eq!(remaining().await, (3, 1));
    let deployment = proofs::object(TENANT, "dep");
    store.deployment_delete(&deployment, true).await.unwrap();
    assert_eq!(
        remaining().await,
        (0, 0),
        "events and operations are deleted with the execution"
    );
}

/// Returns all parts of the deployment that an update changes.
async fn deployment_state(store: &Store) -> Value {
    let mut all = Vec::new();
    for (resource, fields) in [
        (
            Resource::DEPLOYMENTS,
            &["blueprint_id", "inputs", "outputs", "labels"][..],
        ),
        (
            Resource::NODES,
            &[
                "id",
                "type",
                "relationships",
                "plugins_to_install",
                "number_of_instances",
            ],
        ),
        (Resource::NODE_INSTANCES, &["id", "state", "relationships"]),
        (Resource::DEPENDENCIES, &["dependency_creator", "target_deployment_id"]),
    ] {
        let items = store.list::<Value>(resource, &tenant_query()).await.unwrap().items;
        let fields = |item: &Value| fields.iter().map(|field| item[field].clone()).collect::<Value>();
        all.push(items.iter().map(fields).collect::<Value>());
    }
    Value::Array(all)
}

#[tokio::test(flavor = "multi_thread")]
async fn deployment_update_finishes_or_rolls_back() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let link = |target: &str| json!([{"type": "r", "target_id": target}]);
    let relate = |target: &str| json!([{"type": "r", "target_name": target, "target_id": format!("{target}_abc123")}]);
    let node = |id: &str, relationships: Value| NewNode {
        id: id.into(),
        type_name: "new".into(),
        type_hierarchy: json!(["new"]),
        host_id: None,
        properties: json!({"p": 1}),
        operations: json!({}),
        relationships,
        plugins: json!([]),
        plugins_to_install: Value::Null,
        instance_counts: [1, 1, 1, 0, -1],
    };
    // The update keeps `a`, adds `c` with a relationship from `a`, and removes `b`.
    let start = UpdateStart {
        planned: PlannedChanges {
            plan: json!({"nodes": []}),
            steps: json!([]),
            node_instances: json!({}),
            old_given_inputs: json!({}),
        },
        difference: json!({"added": ["c_abc123"]}),
        installed_values: json!({}),
        sections: json!({
            "description": null, "inputs": {"i": 1}, "outputs": {"o": {"value": 1}}, "capabilities": {},
            "workflows": {}, "groups": {}, "scaling_groups": {}, "resource_tags": {"t": 1},
            "runtime_only_evaluation": false,
        }),
        nodes: vec![node("a", link("c")), node("c", json!([]))],
        added: vec![NewInstance {
            id: "c_abc123".into(),
            node_id: "c".into(),
            index: 1,
            host_id: None,
            relationships: json!([]),
            scaling_groups: json!([]),
        }],
        relationships: vec![("a_abc123".into(), relate("c"))],
        dependencies: vec![NewDependency {
            creator: "outputs.o.value.get_capability".into(),
            target: Some("other".into()),
            ..NewDependency::default()
        }],
        end: UpdateEnd {
            removed_nodes: vec!["b".into()],
            removed_instances: vec!["b_abc123".into()],
            ..UpdateEnd::default()
        },
    };
    let before = deployment_state(&store).await;
    let begin = async |name: &str| {
        let id = ExecutionId(Uuid::now_v7());
        let execution = NewExecution {
            workflow: "update".into(),
            ..new_execution(id)
        };
        let new = NewUpdate {
            id: name.into(),
            deployment: proofs::object(TENANT, "dep"),
            old_blueprint: "bp".into(),
            new_blueprint: "bp".into(),
            old_inputs: json!({}),
            new_inputs: json!({"i": 1}),
            runtime_only_evaluation: false,
            side_effects: conclave_store::SideEffects {
                labels: serde_json::from_value(json!([{"key": "k", "value": "v"}])).unwrap(),
                ..Default::default()
            },
            plugins_update: None,
            planned: start.planned.clone(),
            review: conclave_store::UpdateReview::default(),
        };
        store.update_create(&new, Some(&execution)).await.unwrap();
        let claim = store.execution_claim(id, 0, "node1", "hash").await.unwrap().unwrap();
        assert_eq!(
            store.update_for_execution(&claim).await.unwrap().unwrap().difference,
            None
        );
        for _repeated in 0..2 {
            store.update_start(&claim, &start).await.unwrap();
        }
        let meanwhile = deployment_state(&store).await;
        assert_eq!(
            meanwhile[2].as_array().unwrap().len(),
            3,
            "removed instances still exist during the update: {meanwhile:#}"
        );
        assert_eq!(
            store.blueprints_owned(&claim).await.unwrap(),
            ("bp".into(), Some("bp".into()))
        );
        claim
    };
    let end = async |claim: &ClaimedExecution, status| store.execution_finish(claim, status, None, &[]).await.unwrap();
    let state = async |name: &str| {
        store
            .resource_get::<Value>(Resource::UPDATES, &scope(), name)
            .await
            .unwrap()["state"]
            .clone()
    };

    let claim = begin("first").await;
    end(&claim, ExecutionStatus::Cancelled).await;
    let rejected = store
        .execution_create(&new_execution(ExecutionId(Uuid::now_v7())))
        .await;
    let expected_reason = "update first of deployment dep was interrupted";
    assert!(matches!(rejected, Err(StoreError::Conflict(reason)) if reason.contains(expected_reason)));
    assert!(
        store
            .execution_resume(&proofs::object_with_id(TENANT, claim.id), claim.id, "hash", false)
            .await
            .unwrap()
    );
    let claim = store
        .execution_claim(claim.id, claim.owner_epoch + 1, "node2", "hash")
        .await
        .unwrap()
        .unwrap();
    for _repeated in 0..2 {
        store.update_end(&claim, false).await.unwrap();
    }
    assert_eq!(deployment_state(&store).await, before);
    assert_eq!(state("first").await, "failed");
    end(&claim, ExecutionStatus::Failed).await;
    // A rolled-back update has nothing to resume, so it restarts from the beginning.
    assert!(
        store
            .execution_resume(&proofs::object_with_id(TENANT, claim.id), claim.id, "hash", false)
            .await
            .unwrap()
    );
    assert_eq!(
        store.update_for_execution(&claim).await.unwrap().unwrap().difference,
        None
    );
    store
        .execution_status_change(
            &proofs::object_with_id(TENANT, claim.id),
            claim.id,
            &[ExecutionStatus::Pending],
            ExecutionStatus::Cancelled,
        )
        .await
        .unwrap();

    let claim = begin("second").await;
    for _repeated in 0..2 {
        store.update_end(&claim, true).await.unwrap();
    }
    end(&claim, ExecutionStatus::Terminated).await;
    let after = deployment_state(&store).await;
    assert_eq!(
        after[1],
        json!([["a", "new", link("c"), null, 1], ["c", "new", [], null, 1]])
    );
    let instances = json!([
        ["a_abc123", "uninitialized", relate("c")],
        ["c_abc123", "uninitialized", []]
    ]);
    assert_eq!(after[2], instances);
    assert_eq!(
        (&after[0][0][3][0]["key"], &after[3][0][1]),
        (&json!("k"), &json!("other"))
    );
    assert_eq!(state("second").await, "successful");
}

#[tokio::test]
async fn queued_and_scheduled_executions_start_when_due() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let ids: Vec<ExecutionId> = (0..4).map(|_| ExecutionId(Uuid::now_v7())).collect();
    let at = |time: &str| Some(time.parse().unwrap());
    let queued = |id: ExecutionId| NewExecution {
        queue: true,
        ..new_execution(id)
    };
    let scheduled = |id: ExecutionId, time: &str| NewExecution {
        scheduled_for: at(time),
        ..new_execution(id)
    };
    store.execution_create(&new_execution(ids[0])).await.unwrap();
    store.execution_create(&queued(ids[1])).await.unwrap();
    store
        .execution_create(&scheduled(ids[2], "2099-01-01T00:00:00Z"))
        .await
        .unwrap();
    store
        .execution_create(&scheduled(ids[3], "2001-01-01T00:00:00Z"))
        .await
        .unwrap();
    let statuses = async || {
        store.executions_promote().await.unwrap();
        let mut found = Vec::new();
        for id in &ids {
            found.push(
                store
                    .execution_get(&TENANT.into(), *id)
                    .await
                    .unwrap()
                    .status
                    .to_string(),
            );
        }
        found
    };
    assert_eq!(statuses().await, ["pending", "queued", "scheduled", "scheduled"]);
    let end = async |id: ExecutionId| {
        let from = [ExecutionStatus::Pending];
        let ended = store
            .execution_status_change(
                &proofs::object_with_id(TENANT, id),
                id,
                &from,
                ExecutionStatus::Terminated,
            )
            .await;
        assert!(ended.unwrap());
    };
    end(ids[0]).await;
    assert_eq!(statuses().await, ["terminated", "queued", "scheduled", "pending"]);
    end(ids[3]).await;
    assert_eq!(statuses().await, ["terminated", "pending", "scheduled", "terminated"]);
}

#[tokio::test]
async fn events_are_stored_once_and_listeners_are_woken() {
    use futures::StreamExt;
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let mut notifications = store.listen().await.unwrap();
    let id = ExecutionId(Uuid::now_v7());
    store.execution_create(&new_execution(id)).await.unwrap();
    let notification = tokio::time::timeout(Duration::from_secs(10), notifications.next())
        .await
        .unwrap();
    assert_eq!(notification, Some(conclave_store::StoreNotification::Execution(id)));
    let record = proofs::masked(event(id, "nul \0 byte"));
    let unknown = proofs::masked(event(ExecutionId(Uuid::now_v7()), "nobody's"));
    assert_eq!(store.events_insert(&[record.clone(), unknown]).await.unwrap(), 1);
    assert_eq!(
        store.events_insert(&[record]).await.unwrap(),
        0,
        "a redelivered message is stored once"
    );

    let address = server.connection_string();
    let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
    let aging = async move {
        for (set, days, deleted) in [
            ("events SET reported_timestamp", 2, 0),
            ("executions SET ended_at", 4, 0),
            ("executions SET ended_at", 2, 1),
        ] {
            let column = if set.starts_with("events") {
                "execution_id"
            } else {
                "id"
            };
            client
                .batch_execute(&format!(
                    "UPDATE {set} = now() - interval '3 days' WHERE {column} = '{id}'"
                ))
                .await
                .unwrap();
            assert_eq!(store.events_expire(days).await.unwrap(), deleted, "{set}");
        }
    };
    tokio::join!(aging, connection).1.unwrap();
}

#[tokio::test]
async fn instance_versions_protect_against_lost_updates() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let patch = |version: i32| InstancePatch {
        version,
        runtime_properties: Some(json!({"v": version})),
        ..InstancePatch::default()
    };
    assert_eq!(
        store
            .node_instance_update(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &patch(1))
            .await
            .unwrap(),
        2
    );
    assert!(matches!(
        store
            .node_instance_update(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &patch(1))
            .await,
        Err(StoreError::Conflict(_))
    ));
    assert_eq!(
        store
            .node_instance_update(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &patch(2))
            .await
            .unwrap(),
        3
    );
    let forced = InstancePatch {
        force: true,
        ..patch(0)
    };
    assert_eq!(
        store
            .node_instance_update(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &forced)
            .await
            .unwrap(),
        4
    );
    // After a lost response, a newer version counts as the caller's own write only if it has the same values.
    let foreign = store
        .node_instance_update_retry(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &patch(3), 1)
        .await;
    assert!(matches!(foreign, Err(StoreError::Conflict(_))));
    let same = InstancePatch { version: 3, ..patch(0) };
    assert_eq!(
        store
            .node_instance_update_retry(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &same, 1)
            .await
            .unwrap(),
        5
    );
    assert!(matches!(
        store
            .node_instance_update(&proofs::object(TENANT, "nope"), &"nope".into(), &patch(1))
            .await,
        Err(StoreError::NotFound(_))
    ));
    assert!(matches!(
        store
            .writable_resource(proofs::tenant(TENANT), &DeploymentId::from("nope"))
            .await,
        Err(StoreError::NotFound(_))
    ));
    let dep = proofs::object(TENANT, "dep");
    store.deployment_delete(&dep, false).await.unwrap();
}

#[tokio::test]
async fn instance_update_retried_after_lost_response_does_not_conflict_with_itself() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let address = server.connection_string();
    let (other, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
    let tasks = conclave_runtime::Tasks::new("test");
    tasks.spawn("connection", connection);
    // The store loses its connection during the write. On retry, it finds either its own change or another writer's.
    for (version, found, is_own) in [(10, "mine", true), (20, "theirs", false)] {
        let write = format!("BEGIN; UPDATE node_instances SET version = {version} + 1, state = '{found}'");
        other.batch_execute(&write).await.unwrap();
        let disconnect = async {
            let waiting = "SELECT pg_terminate_backend(pid, 10000) FROM pg_locks WHERE NOT granted";
            while other.query(waiting, &[]).await.unwrap().is_empty() {}
            other.batch_execute("COMMIT").await.unwrap();
        };
        let patch = InstancePatch {
            version,
            state: Some("mine".into()),
            ..InstancePatch::default()
        };
        let instance = proofs::object(TENANT, "a_abc123");
        let (done, ()) = tokio::join!(store.node_instance_update(&instance, instance.id(), &patch), disconnect);
        assert!(
            matches!((&done, is_own), (Ok(12), true) | (Err(StoreError::Conflict(_)), false)),
            "{done:?}"
        );
        // Two writers that start from the same version may write the same values, and one of them must still get a
        // conflict.
        let repeated = store
            .node_instance_update(&proofs::object(TENANT, "a_abc123"), &"a_abc123".into(), &patch)
            .await;
        assert!(matches!(repeated, Err(StoreError::Conflict(_))), "{repeated:?}");
    }
}
