//! Tests the parent labels of deployments.

use super::clock::connect;
use super::outdated_updates::{empty_update_start, new_update};
use super::*;

pub(super) async fn set_parents(store: &Store, id: &str, parents: &[&str]) -> Result<(), StoreError> {
    let labels = parents
        .iter()
        .map(|parent| json!({"key": "csys-obj-parent", "value": parent}));
    let change = conclave_store::DeploymentChange {
        labels: Some(serde_json::from_value(labels.collect()).unwrap()),
        ends_protection: false,
        display_name: None,
        creator: None,
    };
    store.deployment_change(&proofs::object(TENANT, id), &change).await
}

async fn store_with_three_deployments(server: &TestDatabase) -> Store {
    let store = store(server).await;
    create_deployment(&store).await;
    for id in ["second", "third"] {
        store
            .deployment_create(&new_deployment(TENANT, id, "bp"))
            .await
            .unwrap();
    }
    store
}

#[tokio::test]
async fn concurrent_changes_of_parents_form_no_cycle() {
    let server = TestDatabase::create().await;
    let store = store_with_three_deployments(&server).await;
    // The delay makes the transactions overlap between their checks and their commits.
    let delay = "CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NULL; END';
        CREATE TRIGGER delay AFTER UPDATE ON deployments EXECUTE FUNCTION delay()";
    connect(&server).await.batch_execute(delay).await.unwrap();
    let results = tokio::join!(
        set_parents(&store, "dep", &["second"]),
        set_parents(&store, "second", &["third"]),
        set_parents(&store, "third", &["dep"]),
    );
    let errors: Vec<StoreError> = <[_; 3]>::from(results).into_iter().filter_map(Result::err).collect();
    assert!(matches!(errors[..], [StoreError::Conflict(_)]), "{errors:?}");
}

#[tokio::test]
async fn a_rollback_omits_a_former_parent_that_has_become_a_child() {
    let server = TestDatabase::create().await;
    let store = store_with_three_deployments(&server).await;
    set_parents(&store, "dep", &["second", "third"]).await.unwrap();
    let start = empty_update_start();
    let mut update = new_update(&start);
    // A rollback restores only the labels that its update removes.
    let former_parents = ["second", "third"].map(|parent| json!({"key": "csys-obj-parent", "value": parent}));
    update.side_effects.former_labels = serde_json::from_value(json!(former_parents)).unwrap();
    let id = ExecutionId(Uuid::now_v7());
    store.update_create(&update, Some(&new_execution(id))).await.unwrap();
    let claim = store.execution_claim(id, 0, "node1", "hash").await.unwrap().unwrap();
    store.update_start(&claim, &start).await.unwrap();
    set_parents(&store, "dep", &[]).await.unwrap();
    set_parents(&store, "second", &["dep"]).await.unwrap();

    store.update_end(&claim, false).await.unwrap();
    let descendants = store.deployment_descendants(&TENANT.into(), &"third".into()).await;
    assert_eq!(descendants.unwrap(), ["second", "dep"].map(DeploymentId::from));
}

#[tokio::test]
async fn descendants_at_any_depth_are_listed_and_cannot_become_the_parent() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let set_parent = async |id: &str, parent: &str| set_parents(&store, id, &[parent]).await;
    let mut deepest = "dep".to_owned();
    for level in 1..=60 {
        let id = format!("level-{level}");
        let deployment = new_deployment(TENANT, &id, "bp");
        store.deployment_create(&deployment).await.unwrap();
        set_parent(&id, &deepest).await.unwrap();
        deepest = id;
    }

    let descendants = store
        .deployment_descendants(&TENANT.into(), &"dep".into())
        .await
        .unwrap();
    let names: Vec<String> = descendants.iter().map(ToString::to_string).collect();
    let deepest_first: Vec<String> = (1..=60).rev().map(|level| format!("level-{level}")).collect();
    assert_eq!(names, deepest_first);

    for parent in ["dep", "level-1", "level-2", "level-60"] {
        let error = set_parent("dep", parent).await.unwrap_err();
        let is_cycle = matches!(&error, StoreError::Conflict(message) if message.contains("its own ancestor"));
        assert!(is_cycle, "{parent}: {error:?}");
    }
}

#[tokio::test]
async fn a_cycle_is_not_created_and_an_existing_one_is_not_followed() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let child_of = |id, parent: &str| NewDeployment {
        labels: serde_json::from_value(json!([{"key": "csys-obj-parent", "value": parent}])).unwrap(),
        ..new_deployment(TENANT, id, "bp")
    };
    store.deployment_create(&child_of("deleted", "dep")).await.unwrap();
    store.deployment_create(&child_of("orphan", "deleted")).await.unwrap();
    let parent = proofs::object(TENANT, "deleted");
    store.deployment_delete(&parent, true).await.unwrap();
    // The orphan may keep the label.
    set_parents(&store, "orphan", &["deleted"]).await.unwrap();
    let recreated = store.deployment_create(&child_of("deleted", "orphan")).await;
    assert!(recreated.unwrap_err().to_string().contains("deleted would be its own"));

    store.deployment_create(&child_of("child", "dep")).await.unwrap();
    let updated = child_of("dep", "child");
    let checked = store
        .deployment_parents_check(&TENANT.into(), &updated.id, &updated.labels)
        .await;
    assert!(checked.unwrap_err().to_string().contains("dep would be its own"));

    let close_cycle = "UPDATE deployments SET labels = $1 WHERE id = 'dep'";
    let client = connect(&server).await;
    client.execute(close_cycle, &[&json!(updated.labels)]).await.unwrap();
    let descendants = store.deployment_descendants(&TENANT.into(), &"child".into()).await;
    assert!(descendants.unwrap_err().to_string().contains("form a cycle"));
}
