//! Updates whose deployment has changed between their request and their start.

use super::*;

pub(super) fn empty_update_start() -> UpdateStart {
    UpdateStart {
        planned: PlannedChanges {
            plan: json!({}),
            steps: json!([]),
            node_instances: json!({}),
            old_given_inputs: json!({}),
        },
        difference: json!({}),
        sections: json!({
            "inputs": {}, "outputs": {}, "capabilities": {}, "workflows": {}, "groups": {}, "scaling_groups": {},
            "resource_tags": {}, "runtime_only_evaluation": false,
        }),
        nodes: Vec::new(),
        added: Vec::new(),
        relationships: Vec::new(),
        installed_values: json!({}),
        dependencies: Vec::new(),
        end: UpdateEnd::default(),
    }
}

pub(super) fn new_update(start: &UpdateStart) -> NewUpdate {
    NewUpdate {
        id: "update".into(),
        deployment: proofs::object(TENANT, "dep"),
        old_blueprint: "bp".into(),
        new_blueprint: "bp".into(),
        old_inputs: json!({}),
        new_inputs: json!({}),
        runtime_only_evaluation: false,
        side_effects: conclave_store::SideEffects::default(),
        plugins_update: None,
        planned: start.planned.clone(),
        review: conclave_store::UpdateReview::default(),
    }
}

/// Starts an update that was requested for the blueprint `earlier`, although the deployment has `bp` by now.
async fn start_late(store: &Store, new_blueprint: &str) -> Result<(), StoreError> {
    let start = empty_update_start();
    let update = NewUpdate {
        id: format!("to-{new_blueprint}"),
        old_blueprint: "earlier".into(),
        new_blueprint: new_blueprint.into(),
        ..new_update(&start)
    };
    let id = ExecutionId(Uuid::now_v7());
    store.update_create(&update, Some(&new_execution(id))).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "hash").await.unwrap().unwrap();
    let started = store.update_start(&claim, &start).await;
    store
        .execution_finish(&claim, ExecutionStatus::Failed, None, &[])
        .await
        .unwrap();
    started
}

#[tokio::test]
async fn a_queued_update_does_not_bring_back_a_replaced_blueprint() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let error = start_late(&store, "earlier").await.unwrap_err();
    assert!(error.to_string().contains("Start a new update"), "{error}");

    start_late(&store, "bp").await.unwrap();
    let update: Value = store.resource_get(Resource::UPDATES, &scope(), "to-bp").await.unwrap();
    assert_eq!(update["old_blueprint_id"], "bp");
}

/// Runs an update that sets one input, and that was requested before all earlier ones ended.
async fn run_update(server: &TestDatabase, store: &Store, input: &str, labels: Value) -> Result<(), StoreError> {
    let mut start = empty_update_start();
    start.sections["inputs"] = json!({"env": "prod", "release": 1});
    let id = ExecutionId(Uuid::now_v7());
    let mut update = NewUpdate {
        id: id.to_string(),
        old_inputs: json!({"env": "test", "release": 1}),
        ..new_update(&start)
    };
    update.side_effects.labels = serde_json::from_value(labels).unwrap();
    let execution = NewExecution {
        parameters: json!({"inputs": {input: "new"}}),
        ..new_execution(id)
    };
    store.update_create(&update, Some(&execution)).await.unwrap();
    let backdate = "UPDATE deployment_updates SET created_at = '2000-01-01'";
    server.connect().await.batch_execute(backdate).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "hash").await.unwrap().unwrap();
    let started = store.update_start(&claim, &start).await;
    store.update_end(&claim, true).await.unwrap();
    store
        .execution_finish(&claim, ExecutionStatus::Terminated, None, &[])
        .await
        .unwrap();
    started
}

#[tokio::test]
async fn a_queued_update_does_not_leave_the_label_of_an_earlier_one() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let label = |value: &str| json!([{"key": "env", "value": value}]);
    run_update(&server, &store, "env", label("prod")).await.unwrap();
    for labels in [label("stage"), json!([])] {
        let error = run_update(&server, &store, "env", labels).await.unwrap_err();
        assert!(error.to_string().contains("Start a new update"), "{error}");
    }
    run_update(&server, &store, "release", json!([])).await.unwrap();
}

#[tokio::test]
async fn a_queued_update_does_not_apply_a_name_from_outdated_inputs() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    for (present_name, is_accepted) in [("prod", false), ("test", true)] {
        let mut start = empty_update_start();
        start.planned.plan = json!({"deployment_settings": {"display_name": "test"}});
        let mut update = NewUpdate {
            id: present_name.into(),
            old_inputs: json!({"changed": "meanwhile"}),
            ..new_update(&start)
        };
        update.side_effects.rename = Some(conclave_store::Rename {
            from: "dep".into(),
            to: "test".into(),
        });
        let id = ExecutionId(Uuid::now_v7());
        store.update_create(&update, Some(&new_execution(id))).await.unwrap();
        let claim = store.execution_claim(id, 0, "node1", "hash").await.unwrap().unwrap();
        start.planned.plan["deployment_settings"]["display_name"] = json!(present_name);
        let started = store.update_start(&claim, &start).await;
        assert_eq!(started.is_ok(), is_accepted, "{started:?}");
        store
            .execution_finish(&claim, ExecutionStatus::Failed, None, &[])
            .await
            .unwrap();
    }
}
