//! Tests plugin ownership and installation state.

use conclave_model::PluginId;
use conclave_store::{NewBlueprint, NewPlugin, PluginHost, PluginPatch, PluginRow, Resource, StoreError, Visibility};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use conclave_types::{ExecutionId, Package};
use serde_json::json;
use uuid::Uuid;

use super::{TENANT, admin_in, store, tenant_query};

pub(super) fn plugin(tenant: &str, version: &str) -> NewPlugin {
    let package = Package {
        name: "pack".into(),
        version: version.into(),
        archive_name: format!("pack-{version}.wgn"),
        python_versions: vec!["py311".into()],
        wheels: vec![format!("pack-{version}-py3-none-any.whl")],
        ..Package::default()
    };
    let plugin = PluginRow {
        id: Uuid::new_v4(),
        tenant: tenant.into(),
        visibility: Visibility::TENANT,
        title: "Pack".into(),
        package,
        yaml_files: vec!["plugin.yaml".into()],
        labels: Some(json!({"key": ["value"]})),
        blueprint_labels: None,
        resource_tags: None,
    };
    NewPlugin {
        plugin,
        uploaded_at: None,
    }
}

#[tokio::test]
async fn plugins_belong_to_tenants_and_to_hosts() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    store.tenant_create(&proofs::cluster(), &"other".into()).await.unwrap();
    let one = plugin(TENANT, "1.0");
    let foreign = plugin("other", "2.0");
    for new in [&one, &foreign] {
        let tenant = proofs::tenant(&new.plugin.tenant);
        store.plugins_create(&tenant, std::slice::from_ref(new)).await.unwrap();
    }
    let duplicate = store
        .plugins_create(&proofs::tenant(TENANT), &[plugin(TENANT, "3.0"), plugin(TENANT, "1.0")])
        .await;
    assert!(matches!(duplicate, Err(StoreError::Conflict(_))), "{duplicate:?}");

    let usable = async |package: Option<&str>| {
        let found = store.plugins_usable(&TENANT.into(), package).await.unwrap();
        found.into_iter().map(|found| found.id).collect::<Vec<_>>()
    };
    assert_eq!(usable(None).await, [one.plugin.id]);
    let id = PluginId(foreign.plugin.id);
    let not_ours = store.writable_resource(proofs::tenant(TENANT), &id).await;
    assert!(matches!(not_ours, Err(StoreError::NotFound(_))));
    let theirs = store.writable_resource(proofs::tenant("other"), &id).await.unwrap();
    let patch = PluginPatch {
        labels: Some(json!({})),
        ..PluginPatch::default()
    };
    store.plugin_patch(&theirs, &patch).await.unwrap();
    #[allow(clippy::disallowed_methods, reason = "this test does not check permissions")]
    store.visibility_set(&theirs, Visibility::global()).await.unwrap();
    let not_ours = store.writable_resource(proofs::tenant(TENANT), &id).await;
    assert!(matches!(not_ours, Err(StoreError::Illegal(_))));
    assert_eq!(usable(Some("pack")).await, [one.plugin.id, foreign.plugin.id]);
    assert!(usable(Some("nope")).await.is_empty());
    assert_eq!(
        store.plugin_get(&admin_in(TENANT), one.plugin.id).await.unwrap(),
        one.plugin
    );

    let node = PluginHost::Manager("node1".into());
    for (state, error) in [("installing", None), ("error", Some("no room"))] {
        store
            .plugin_state_set(one.plugin.id, &node, state, error)
            .await
            .unwrap();
    }
    let listed = tenant_query().with("package_version", "1.0");
    let listed = store
        .list::<serde_json::Value>(Resource::PLUGINS, &listed)
        .await
        .unwrap()
        .items
        .remove(0);
    let state = json!([{"manager": "node1", "agent": null, "state": "error", "error": "no room"}]);
    assert_eq!(
        (&listed["installation_state"], &listed["yaml_url_path"]),
        (&state, &json!("plugin:pack?version=1.0"))
    );

    let blueprint = NewBlueprint {
        tenant: proofs::tenant(TENANT),
        id: "uses".into(),
        visibility: Visibility::TENANT,
        main_file_name: "blueprint.yaml".into(),
        description: None,
        plan: Ok(
            json!({"deployment_plugins_to_install": [{"name": "p", "package_name": "pack", "package_version": "1.0"}]}),
        ),
        labels: Vec::new(),
        upload_execution: ExecutionId(Uuid::now_v7()),
    };
    store.blueprint_create(&blueprint).await.unwrap();
    let target = proofs::object_with_id(TENANT, PluginId(one.plugin.id));
    let refusal = store.plugin_delete(&target, false).await.unwrap_err().to_string();
    assert!(refusal.contains("in use in blueprints: uses."), "{refusal}");
    store.plugin_delete(&target, true).await.unwrap();
    let after_delete = store.plugin_state_set(one.plugin.id, &node, "installed", None).await;
    assert!(matches!(after_delete, Err(StoreError::NotFound(_))));
}
