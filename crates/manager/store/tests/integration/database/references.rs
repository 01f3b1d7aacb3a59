//! Races each kind of reference against the deletion of its target (docs/development/references.md).

use conclave_model::{Label, PluginId};
use conclave_store::{
    DependencyWrite, GroupChange, GroupMembers, Member, NewPluginsUpdate, NewProvider, NewSecret, NewSite, NewSnapshot,
    NewSnapshotJob, SecretSource,
};
use tokio::sync::oneshot;

use super::ancestry::set_parents;
use super::outdated_updates::{empty_update_start, new_update};
use super::plugins::plugin;
use super::*;

type Outcome = Result<(), StoreError>;

struct Races {
    store: Store,
    observer: tokio_postgres::Client,
    _server: TestDatabase,
}

impl Races {
    /// Creates a database with the blueprint `bp` and its deployment `dep`.
    async fn new() -> Self {
        let server = TestDatabase::create().await;
        let store = store(&server).await;
        create_deployment(&store).await;
        Self {
            store,
            observer: super::clock::connect(&server).await,
            _server: server,
        }
    }

    async fn wait_for_blocked_session(&self) {
        let sql = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
        while self.observer.query(sql, &[]).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Runs `first` in a request that commits only when `second` has ended or waits for a lock. Returns the outcome of
    /// `second`.
    async fn overlap(
        &self,
        first: impl Future<Output = Outcome> + Send,
        second: impl Future<Output = Outcome>,
    ) -> Outcome {
        let (has_written, written) = oneshot::channel();
        let (has_ended, ended) = oneshot::channel();
        let request = request_transaction::run(Box::pin(async {
            first.await?;
            has_written.send(()).unwrap();
            tokio::select! {
                _ = ended => {}
                () = self.wait_for_blocked_session() => {}
            }
            Outcome::Ok(())
        }));
        let rival = async {
            written.await.unwrap();
            let outcome = Box::pin(second).await;
            has_ended.send(()).ok();
            outcome
        };
        let ((), outcome) = tokio::join!(async { request.await.unwrap() }, rival);
        outcome
    }

    /// Asserts that a deletion fails if it overlaps an earlier reference.
    async fn refused_deletion(
        &self,
        reference: impl Future<Output = Outcome> + Send,
        deletion: impl Future<Output = Outcome>,
    ) {
        let outcome = self.overlap(reference, deletion).await;
        let is_refused = matches!(
            outcome,
            Err(StoreError::InUse(_) | StoreError::Imported(_) | StoreError::Conflict(_))
        );
        assert!(is_refused, "the deletion ended with {outcome:?}");
    }

    /// Asserts that a reference fails if it overlaps an earlier deletion.
    async fn refused_reference(
        &self,
        deletion: impl Future<Output = Outcome> + Send,
        reference: impl Future<Output = Outcome>,
    ) {
        let outcome = self.overlap(deletion, reference).await;
        let is_refused = matches!(outcome, Err(StoreError::NotFound(_) | StoreError::Conflict(_)));
        assert!(is_refused, "the reference ended with {outcome:?}");
    }

    async fn upload(&self, id: &str, plan: Value) -> Outcome {
        let blueprint = NewBlueprint {
            tenant: proofs::tenant(TENANT),
            id: id.into(),
            visibility: Visibility::TENANT,
            main_file_name: "blueprint.yaml".into(),
            description: None,
            plan: Ok(plan),
            labels: Vec::new(),
            upload_execution: ExecutionId(Uuid::now_v7()),
        };
        self.store.blueprint_create(&blueprint).await
    }

    async fn deploy(&self, id: &str, blueprint: &str) -> Outcome {
        self.store
            .deployment_create(&new_deployment(TENANT, id, blueprint))
            .await
    }

    async fn delete_blueprint(&self, id: &str) -> Outcome {
        self.store.blueprint_delete(&proofs::object(TENANT, id), false).await
    }

    async fn delete_deployment(&self, id: &str) -> Outcome {
        self.store.deployment_delete(&proofs::object(TENANT, id), false).await
    }

    /// Queues an update of `dep`.
    async fn queue_update(&self, blueprint: &str, labels: Vec<Label>) -> Outcome {
        let id = ExecutionId(Uuid::now_v7());
        let mut update = NewUpdate {
            id: id.to_string(),
            new_blueprint: blueprint.into(),
            ..new_update(&empty_update_start())
        };
        update.side_effects.labels = labels;
        let execution = NewExecution {
            queue: true,
            token_hash: id.to_string(),
            ..new_execution(id)
        };
        self.store.update_create(&update, Some(&execution)).await
    }

    async fn cancel_executions(&self) {
        let sql = "UPDATE executions SET status = 'cancelled' WHERE status IN ('pending', 'queued')";
        self.observer.batch_execute(sql).await.unwrap();
    }

    async fn add_dependency(&self, kind: &str, target: &str) -> Outcome {
        let new = NewDependency {
            creator: format!("{kind}.a_abc123"),
            target: Some(target.into()),
            ..NewDependency::default()
        };
        let tenant = proofs::tenant(TENANT);
        let source = proofs::object(TENANT, "dep");
        let write = DependencyWrite::AddToExistingTargets;
        let created = self
            .store
            .dependencies_create(&tenant, Some(&source), &[new], write)
            .await;
        created.map(drop)
    }

    async fn put_group(&self, id: &str, change: GroupChange) -> Outcome {
        let tenant = proofs::tenant(TENANT);
        self.store.deployment_group_put(&tenant, &id.into(), &change).await
    }

    async fn count(&self, rows: &str) -> i64 {
        let row = self
            .observer
            .query_one(&format!("SELECT count(*) FROM {rows}"), &[])
            .await;
        row.unwrap().get(0)
    }
}

fn parent_label(parent: &str) -> Vec<Label> {
    serde_json::from_value(json!([{"key": "csys-obj-parent", "value": parent}])).unwrap()
}

#[tokio::test]
async fn references_to_a_blueprint_exclude_its_deletion() {
    let races = Races::new().await;
    for kind in ["import", "deployment", "update"] {
        let refer = async |target: &str| match kind {
            "import" => {
                let plan = json!({"imported_blueprints": [target]});
                races.upload(&format!("of-{target}"), plan).await
            }
            "deployment" => races.deploy(&format!("of-{target}"), target).await,
            _ => races.queue_update(target, Vec::new()).await,
        };
        let [kept, deleted] = ["kept", "deleted"].map(|name| format!("{kind}-{name}"));
        races.upload(&kept, json!({})).await.unwrap();
        races.upload(&deleted, json!({})).await.unwrap();
        races
            .refused_deletion(refer(&kept), races.delete_blueprint(&kept))
            .await;
        races
            .refused_reference(races.delete_blueprint(&deleted), refer(&deleted))
            .await;
    }
    races.cancel_executions().await;
    races.delete_blueprint("update-kept").await.unwrap();
}

#[tokio::test]
async fn references_to_a_plugin_exclude_its_deletion() {
    let races = Races::new().await;
    let tenant = proofs::tenant(TENANT);
    let upload = async |version: &str| {
        let new = [plugin(TENANT, version)];
        races.store.plugins_create(&tenant, &new).await.unwrap();
        new[0].plugin.id
    };
    let delete = async |id: Uuid| {
        let target = proofs::object_with_id(TENANT, PluginId(id));
        races.store.plugin_delete(&target, false).await
    };
    let plan = |version: &str| {
        let plugin = json!({"package_name": "pack", "package_version": version});
        json!({"deployment_plugins_to_install": [plugin]})
    };

    let imported = upload("1").await;
    let import = async {
        races.store.plugins_lock(&tenant, &[imported]).await?;
        races.upload("importer", plan("1")).await
    };
    races.refused_deletion(import, delete(imported)).await;

    let newer = upload("2").await;
    let update = NewPluginsUpdate {
        id: Uuid::now_v7(),
        execution: ExecutionId(Uuid::now_v7()),
        tenant: tenant.clone(),
        blueprint: "bp".into(),
        is_forced: false,
        auto_correct_types: false,
        all_tenants: false,
        other_tenants: Vec::new(),
        plan: Some(plan("2")),
    };
    let start_update = async {
        races.store.plugins_lock(&tenant, &[newer]).await?;
        races.store.plugins_update_create(&update, &[]).await
    };
    races.refused_deletion(start_update, delete(newer)).await;

    let unused = [upload("3").await];
    races
        .refused_reference(delete(unused[0]), races.store.plugins_lock(&tenant, &unused))
        .await;
}

#[tokio::test]
async fn references_to_a_deployment_exclude_its_deletion() {
    let races = Races::new().await;
    for kind in ["child", "label", "group", "update", "sharedresource", "component"] {
        let refer = async |target: &str| match kind {
            "child" => {
                let child = NewDeployment {
                    labels: parent_label(target),
                    ..new_deployment(TENANT, &format!("of-{target}"), "bp")
                };
                races.store.deployment_create(&child).await
            }
            "label" => set_parents(&races.store, "dep", &[target]).await,
            "group" => {
                let members = GroupMembers {
                    deployments: vec!["dep".into()],
                    ..GroupMembers::default()
                };
                let change = GroupChange {
                    labels: Some(parent_label(target)),
                    members: Some(members),
                    ..GroupChange::default()
                };
                races.put_group(target, change).await
            }
            "update" => races.queue_update("bp", parent_label(target)).await,
            _ => races.add_dependency(kind, target).await,
        };
        let [kept, deleted] = ["kept", "deleted"].map(|name| format!("{kind}-{name}"));
        races.deploy(&kept, "bp").await.unwrap();
        races.deploy(&deleted, "bp").await.unwrap();
        races
            .refused_deletion(refer(&kept), races.delete_deployment(&kept))
            .await;
        races
            .refused_reference(races.delete_deployment(&deleted), refer(&deleted))
            .await;
        races.cancel_executions().await;
    }
    races.delete_deployment("update-kept").await.unwrap();
}

#[tokio::test]
async fn a_reader_of_capabilities_excludes_the_deletion_of_their_deployment() {
    const CREATOR: &str = "outputs.port.value.get_capability";
    let races = Races::new().await;
    for id in ["declared", "read", "deleted"] {
        races.deploy(id, "bp").await.unwrap();
    }
    let dependency = NewDependency {
        creator: CREATOR.into(),
        target: Some("declared".into()),
        ..NewDependency::default()
    };
    let reader = NewDeployment {
        dependencies: vec![dependency],
        ..new_deployment(TENANT, "reader", "bp")
    };
    let create = races.store.deployment_create(&reader);
    races
        .refused_deletion(create, races.delete_deployment("declared"))
        .await;

    let source = races.store.deployment_row(&TENANT.into(), &"dep".into()).await.unwrap();
    let record = async |target: &str| races.store.dependency_record(source, CREATOR, &target.into()).await;
    races
        .refused_deletion(record("read"), races.delete_deployment("read"))
        .await;
    races
        .overlap(races.delete_deployment("deleted"), record("deleted"))
        .await
        .unwrap();
    assert_eq!(
        races
            .count("inter_deployment_dependencies WHERE target_id = 'deleted'")
            .await,
        0
    );
}

#[tokio::test]
async fn a_new_consumer_and_an_uninstall_see_each_other() {
    let races = Races::new().await;
    let uninstall = async |deployment: &str| {
        let execution = NewExecution {
            deployment: proofs::object(TENANT, deployment),
            workflow: "uninstall".into(),
            ..new_execution(ExecutionId(Uuid::now_v7()))
        };
        races.store.execution_create(&execution).await
    };
    races.deploy("used", "bp").await.unwrap();
    races
        .refused_deletion(races.add_dependency("sharedresource", "used"), uninstall("used"))
        .await;

    races.deploy("unused", "bp").await.unwrap();
    let connect = async {
        races.add_dependency("sharedresource", "unused").await?;
        assert_eq!(races.count("executions WHERE workflow_id = 'uninstall'").await, 1);
        Ok(())
    };
    races.overlap(uninstall("unused"), connect).await.unwrap();
}

#[tokio::test]
async fn an_execution_excludes_the_deletion_of_its_deployment() {
    let races = Races::new().await;
    let install = async |deployment: &str| {
        let execution = NewExecution {
            deployment: proofs::object(TENANT, deployment),
            token_hash: deployment.into(),
            ..new_execution(ExecutionId(Uuid::now_v7()))
        };
        races.store.execution_create(&execution).await
    };
    races.deploy("deleted", "bp").await.unwrap();
    races
        .refused_deletion(install("dep"), races.delete_deployment("dep"))
        .await;
    races
        .refused_reference(races.delete_deployment("deleted"), install("deleted"))
        .await;
}

#[tokio::test]
async fn members_and_resources_exclude_the_deletion_of_tenants_users_and_groups() {
    let races = Races::new().await;
    let store = &races.store;
    let cluster = proofs::cluster();
    for kind in ["member", "owner", "group"] {
        let [kept, deleted] = ["kept", "deleted"].map(|name| format!("{kind}-{name}"));
        for name in [kept.as_str(), deleted.as_str()] {
            store.tenant_create(&cluster, &name.into()).await.unwrap();
            store
                .user_create(&cluster, &name.into(), "hash", "default")
                .await
                .unwrap();
            store
                .user_group_create(&cluster, &name.into(), "default", None)
                .await
                .unwrap();
        }
        let user_id = async |name: &str| store.user_find(&name.into()).await.unwrap().unwrap().id;
        let refer = async |tenant: &str, user: &str, group: &str| match kind {
            "member" => {
                store
                    .member_add(&proofs::tenant(tenant), Member::User(&user.into()), "user")
                    .await
            }
            "owner" => {
                let owner = proofs::tenant_of_user(tenant, user, user_id(user).await);
                store.site_create(&new_site(owner, user)).await
            }
            _ => store.user_group_add(&cluster, &group.into(), &user.into()).await,
        };
        // A group takes the place of the tenant.
        let delete_container = async |name: &str| match kind {
            "group" => store.user_group_delete(&cluster, &name.into()).await,
            _ => store.tenant_delete(&cluster, &name.into()).await,
        };
        let delete_user = async |name: &str| store.user_delete(&cluster, user_id(name).await).await;

        races
            .refused_deletion(refer(&kept, "admin", &kept), delete_container(&kept))
            .await;
        races
            .refused_reference(delete_container(&deleted), refer(&deleted, "admin", &deleted))
            .await;
        races
            .refused_deletion(refer(&kept, &kept, &kept), delete_user(&kept))
            .await;
        races
            .refused_reference(delete_user(&deleted), refer(&kept, &deleted, &kept))
            .await;
    }
}

fn new_site(tenant: conclave_store::WritableTenant, name: &str) -> NewSite {
    NewSite {
        tenant,
        name: name.into(),
        location: None,
        visibility: Visibility::TENANT,
    }
}

#[tokio::test]
async fn a_secret_excludes_the_deletion_of_its_provider() {
    let races = Races::new().await;
    let store = &races.store;
    let tenant = proofs::tenant(TENANT);
    for name in ["kept", "deleted"] {
        let provider = NewProvider {
            tenant: tenant.clone(),
            name: name.into(),
            kind: "vault".into(),
            connection: None,
            visibility: Visibility::TENANT,
        };
        store.provider_create(&provider).await.unwrap();
    }
    let refer = async |name: &str| {
        let provider = store.provider_get(&admin_in(TENANT), &name.into()).await?;
        let secret = NewSecret {
            key: name.into(),
            source: SecretSource::Provider {
                row: provider.row,
                options: None,
            },
            schema: None,
            is_hidden: false,
            visibility: Visibility::TENANT,
            creator: 0,
            created_at: None,
            updated_at: None,
            execution: None,
        };
        store.secret_create(&tenant, &secret).await
    };
    let delete = async |name: &str| store.provider_delete(&proofs::object(TENANT, name)).await;
    races.refused_deletion(refer("kept"), delete("kept")).await;
    races.refused_reference(delete("deleted"), refer("deleted")).await;
}

#[tokio::test]
async fn a_restore_excludes_the_deletion_of_its_snapshot() {
    let races = Races::new().await;
    let store = &races.store;
    for id in ["kept", "deleted"] {
        let snapshot = NewSnapshot {
            id: id.into(),
            tenant: proofs::tenant(TENANT),
            visibility: Visibility::TENANT,
        };
        store.snapshot_create(&snapshot, None).await.unwrap();
        store.snapshot_upload_finish(&snapshot).await.unwrap();
    }
    let job = NewSnapshotJob {
        execution: ExecutionId(Uuid::now_v7()),
        creator: 0,
        parameters: json!({}),
    };
    let restore = async |id: &str| store.snapshot_restore(&proofs::cluster(), &id.into(), true, &job).await;
    let delete = async |id: &str| store.snapshot_delete(&proofs::object(TENANT, id)).await;
    races.refused_reference(delete("deleted"), restore("deleted")).await;
    races.refused_deletion(restore("kept"), delete("kept")).await;
}

#[tokio::test]
async fn deleting_a_site_or_a_default_blueprint_clears_an_overlapping_reference() {
    let races = Races::new().await;
    let store = &races.store;
    for name in ["earlier", "later"] {
        store
            .site_create(&new_site(proofs::tenant(TENANT), name))
            .await
            .unwrap();
        races.upload(name, json!({})).await.unwrap();
    }
    let deployment = proofs::object(TENANT, "dep");
    let assign = async |site: &str| store.deployment_site_set(&deployment, Some(&site.into())).await;
    let delete_site = async |site: &str| store.site_delete(&proofs::object(TENANT, site)).await;
    races.overlap(assign("later"), delete_site("later")).await.unwrap();
    races.refused_reference(delete_site("earlier"), assign("earlier")).await;
    assert_eq!(races.count("deployments WHERE site_name IS NOT NULL").await, 0);

    let set_default = |blueprint: &str| {
        let change = GroupChange {
            blueprint: Some(blueprint.into()),
            ..GroupChange::default()
        };
        races.put_group("group", change)
    };
    races
        .overlap(set_default("later"), races.delete_blueprint("later"))
        .await
        .unwrap();
    races
        .refused_reference(races.delete_blueprint("earlier"), set_default("earlier"))
        .await;
    assert_eq!(races.count("deployment_groups WHERE blueprint_row_id IS NULL").await, 1);
}
