//! Tests the parent labels of deployments.

use super::clock::connect;
use super::*;

#[tokio::test]
async fn descendants_at_any_depth_are_listed_and_cannot_become_the_parent() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let set_parent = async |id: &str, parent: &str| {
        let labels = json!([{"key": "csys-obj-parent", "value": parent}]);
        let change = conclave_store::DeploymentChange {
            labels: Some(serde_json::from_value(labels).unwrap()),
            ends_protection: false,
            display_name: None,
            creator: None,
        };
        store.deployment_change(&proofs::object(TENANT, id), &change).await
    };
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
    store.deployment_create(&child_of("orphan", "deleted")).await.unwrap();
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
