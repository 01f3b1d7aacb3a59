//! Tests the facts that decide which metrics a user may read.

use super::*;

#[tokio::test]
async fn the_successor_of_a_private_deployment_owns_only_the_series_of_its_instances() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    for (id, visibility, expected) in [
        ("shared", Visibility::TENANT, None),
        ("private", Visibility::PRIVATE, Some(Vec::new())),
    ] {
        let first = NewDeployment {
            visibility,
            ..new_deployment(TENANT, id, "bp")
        };
        store.deployment_create(&first).await.unwrap();
        store
            .deployment_delete(&proofs::object(TENANT, id), false)
            .await
            .unwrap();
        store
            .deployment_create(&new_deployment(TENANT, id, "bp"))
            .await
            .unwrap();

        let owners = store.series_owners(&admin_in(TENANT), &[id.into()]).await.unwrap();
        assert_eq!(owners[0].only_instances, expected, "{id}");
    }
}
