//! Tests access control against a real PostgreSQL server, with objects of all three visibilities and users of the same
//! and of another tenant.

use conclave_model::{BlueprintId, DeploymentId, SecretKey, SiteName};
use conclave_store::{
    GroupChange, GroupMembers, ListQuery, Member, NestedItem, NewBlueprint, NewDependency, NewDeployment, NewExecution,
    NewInstance, NewNode, NewProvider, NewSecret, NewSite, Resource, SiteChange, Store, StoreError, TenantScope,
    TenantUser, Visibility, WritableTenant,
};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::fixtures::new_deployment;
use conclave_testkit_store::proofs;
use conclave_types::{EventKind, EventRecord, ExecutionId};
use serde_json::{Value, json};
use uuid::Uuid;

const NORTH: &str = "north";
const SOUTH: &str = "south";

#[allow(clippy::disallowed_methods, reason = "this test does not check permissions")]
fn global() -> Visibility {
    Visibility::global()
}

fn reader(tenant: &str, user: &str) -> TenantUser {
    TenantUser {
        tenant: tenant.into(),
        user: user.into(),
    }
}

async fn member(store: &Store, tenant: &str, user: &str) -> WritableTenant {
    proofs::tenant_of_user(tenant, user, store.user_id(&user.into()).await.unwrap())
}

async fn store(server: &TestDatabase) -> Store {
    let store = server.store().await;
    for tenant in [NORTH, SOUTH] {
        store.tenant_create(&proofs::cluster(), &tenant.into()).await.unwrap();
    }
    for (user, system, tenant, role) in [
        ("anna", "default", NORTH, "user"),
        ("ben", "default", NORTH, "user"),
        ("mia", "default", NORTH, "manager"),
        ("sue", "default", SOUTH, "manager"),
        ("root", "sys_admin", NORTH, "viewer"),
    ] {
        store
            .user_create(&proofs::cluster(), &user.into(), "hash", system)
            .await
            .unwrap();
        store
            .member_add(&proofs::tenant(tenant), Member::User(&user.into()), role)
            .await
            .unwrap();
    }
    // Gil is a manager only through a group.
    store
        .user_create(&proofs::cluster(), &"gil".into(), "hash", "default")
        .await
        .unwrap();
    store
        .user_group_create(&proofs::cluster(), &"managers".into(), "default", None)
        .await
        .unwrap();
    store
        .user_group_add(&proofs::cluster(), &"managers".into(), &"gil".into())
        .await
        .unwrap();
    store
        .member_add(&proofs::tenant(NORTH), Member::Group(&"managers".into()), "manager")
        .await
        .unwrap();
    store
}

fn blueprint(tenant: &str, id: &str, visibility: Visibility, creator: i32) -> NewBlueprint {
    NewBlueprint {
        tenant: proofs::tenant_of_user(tenant, "anna", creator),
        id: id.into(),
        visibility,
        main_file_name: "blueprint.yaml".into(),
        description: None,
        plan: Ok(json!({"nodes": []})),
        labels: Vec::new(),
        upload_execution: ExecutionId(Uuid::now_v7()),
    }
}

fn deployment(tenant: &str, id: &str, visibility: Visibility, creator: i32) -> NewDeployment {
    let node = NewNode {
        id: "node".into(),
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
    let instance = NewInstance {
        id: format!("node_{id}"),
        node_id: "node".into(),
        index: 1,
        host_id: None,
        relationships: json!([]),
        scaling_groups: json!([]),
    };
    NewDeployment {
        visibility,
        creator,
        labels: serde_json::from_value(json!([{"key": "for", "value": visibility.as_str()}])).unwrap(),
        nodes: vec![node],
        instances: vec![instance],
        ..new_deployment(tenant, id, id)
    }
}

fn site(tenant: &str, name: &str, visibility: Visibility, creator: i32) -> NewSite {
    NewSite {
        tenant: proofs::tenant_of_user(tenant, "anna", creator),
        name: name.into(),
        location: Some((32.5, 34.0)),
        visibility,
    }
}

fn installation(id: &str, creator: i32) -> NewExecution {
    NewExecution {
        id: ExecutionId(Uuid::now_v7()),
        deployment: proofs::object(NORTH, id),
        workflow: "install".into(),
        parameters: json!({}),
        creator,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_dependents: false,
        approval: conclave_store::ApprovalRule::Never,
        queue: false,
        scheduled_for: None,
        group: None,
        wait_after_fail: 600,
        token_hash: id.into(),
    }
}

/// Creates Anna's resources with one visibility, each named after that visibility.
async fn create_resources(store: &Store, anna: i32, visibility: Visibility) {
    let id = visibility.as_str();
    let as_anna = proofs::tenant_of_user(NORTH, "anna", anna);
    store
        .blueprint_create(&blueprint(NORTH, id, visibility, anna))
        .await
        .unwrap();
    store
        .deployment_create(&deployment(NORTH, id, visibility, anna))
        .await
        .unwrap();
    let group = GroupChange {
        visibility: Some(visibility),
        members: Some(GroupMembers {
            deployments: vec![id.into()],
            of_groups: Vec::new(),
        }),
        ..GroupChange::default()
    };
    store.deployment_group_put(&as_anna, &id.into(), &group).await.unwrap();
    let provider = NewProvider {
        tenant: as_anna.clone(),
        name: id.into(),
        kind: "local".into(),
        connection: None,
        visibility,
    };
    store.provider_create(&provider).await.unwrap();
    let secret = NewSecret {
        key: id.into(),
        source: conclave_store::SecretSource::value(vec![1]),
        visibility,
        creator: anna,
        ..NewSecret::default()
    };
    store.secret_create(&as_anna, &secret).await.unwrap();
    store.site_create(&site(NORTH, id, visibility, anna)).await.unwrap();
    let execution = installation(id, anna);
    store.execution_create(&execution).await.unwrap();
    let kind = EventKind::Event {
        event_type: "workflow_started".into(),
    };
    let at = "2026-01-02T03:04:05Z".parse().unwrap();
    let event = EventRecord {
        message: id.into(),
        ..EventRecord::new(Uuid::now_v7(), execution.id, kind, at)
    };
    store.events_insert(&[proofs::masked(event)]).await.unwrap();
}

/// Returns the names of Anna's resources that are visible in `scope`. Each name is the resource's visibility.
async fn visible_names(store: &Store, resource: Resource, scope: &TenantScope) -> Vec<String> {
    let field = match resource {
        _ if resource == Resource::SECRETS => "key",
        _ if [Resource::SECRETS_PROVIDERS, Resource::SITES].contains(&resource) => "name",
        _ if [Resource::NODES, Resource::NODE_INSTANCES, Resource::EXECUTIONS].contains(&resource) => "deployment_id",
        _ if resource == Resource::EVENTS => "message",
        _ => "id",
    };
    let mut query = ListQuery::all(scope.clone());
    if [Resource::EXECUTIONS, Resource::EVENTS].contains(&resource) {
        query = query.with("workflow_id", "install");
    }
    let items = store.list::<Value>(resource, &query).await.unwrap().items;
    let name = |item: &Value| item[field].as_str().unwrap().to_owned();
    let mut names: Vec<String> = items.iter().map(name).collect();
    names.sort();
    names
}

async fn labels(store: &Store, part: NestedItem, query: &ListQuery) -> (Vec<String>, i64) {
    let page = store
        .list_nested::<Value>(Resource::DEPLOYMENTS, &part, &[], query)
        .await
        .unwrap();
    let strings = page.items.iter().map(|item| item.as_str().unwrap().to_owned());
    (strings.collect(), page.total)
}

#[tokio::test(flavor = "multi_thread")]
async fn users_see_exactly_the_permitted_resources() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let anna = store.user_id(&"anna".into()).await.unwrap();
    for visibility in [Visibility::PRIVATE, Visibility::TENANT, global()] {
        create_resources(&store, anna, visibility).await;
    }
    let all = ["global", "private", "tenant"].as_slice();
    let objects = [
        Resource::BLUEPRINTS,
        Resource::DEPLOYMENTS,
        Resource::NODES,
        Resource::NODE_INSTANCES,
        Resource::DEPLOYMENT_GROUPS,
        Resource::SECRETS,
        Resource::SECRETS_PROVIDERS,
        Resource::SITES,
    ];
    let history = [Resource::EXECUTIONS, Resource::EVENTS];
    for (tenant, user, expected_objects, expected_history) in [
        (NORTH, "anna", all, all),
        (NORTH, "ben", &["global", "tenant"], &["global", "tenant"]),
        (NORTH, "mia", all, all),
        (NORTH, "gil", all, all),
        (NORTH, "root", all, all),
        (NORTH, "admin", all, all),
        (SOUTH, "sue", &["global"], &[]),
        // Naming a tenant does not give access to a user who has no role in it.
        (SOUTH, "anna", &["global"], &[]),
    ] {
        let scope = TenantScope::from(&reader(tenant, user));
        for (resources, expected) in [(&objects[..], expected_objects), (&history, expected_history)] {
            for resource in resources {
                assert_eq!(
                    visible_names(&store, *resource, &scope).await,
                    expected,
                    "{user} in {tenant}: {resource:?}"
                );
            }
        }
        let query = ListQuery::all(scope.clone());
        assert_eq!(
            labels(&store, NestedItem::LabelValues("for".into()), &query).await.0,
            expected_objects,
            "{user} in {tenant}"
        );
        assert_eq!(
            labels(&store, NestedItem::LabelKeys, &query).await,
            (vec!["for".to_owned()], 1)
        );
        for id in all {
            let one = store.resource_get::<Value>(Resource::BLUEPRINTS, &scope, id).await;
            assert_eq!(one.is_ok(), expected_objects.contains(id), "{user}: {id}");
            let own = store
                .writable_resource(member(&store, tenant, user).await, &DeploymentId::from(*id))
                .await;
            let may_write = tenant == NORTH && expected_objects.contains(id);
            assert_eq!(own.is_ok(), may_write, "{user}: {id}");
            let secret = store
                .secret_get(&reader(tenant, user), &SecretKey::from(*id))
                .await
                .unwrap();
            assert_eq!(secret.is_some(), expected_objects.contains(id), "{user}: {id}");
        }
    }
    assert_eq!(
        visible_names(&store, Resource::EXECUTIONS, &TenantScope::All).await,
        all
    );
    let page = ListQuery {
        size: Some(1),
        offset: 1,
        search: Some("E".into()),
        ..ListQuery::all(TenantScope::All)
    };
    let values = labels(&store, NestedItem::LabelValues("for".into()), &page).await;
    assert_eq!(values, (vec!["tenant".to_owned()], 2));
    // A blueprint's upload execution is hidden together with the blueprint.
    let uploads = ListQuery::all((&reader(NORTH, "ben")).into()).with("workflow_id", "upload_blueprint");
    assert_eq!(
        store.list::<Value>(Resource::EXECUTIONS, &uploads).await.unwrap().total,
        2
    );
    let from_south = store
        .writable_resource(member(&store, SOUTH, "sue").await, &BlueprintId::from("global"))
        .await;
    assert!(matches!(from_south, Err(StoreError::Illegal(text)) if text.contains("its own, `north`")));

    let ben = TenantScope::from(&reader(NORTH, "ben"));
    let visibility_by_id = store
        .visibility_by_id(Resource::BLUEPRINTS, &ben, Some(&NORTH.into()), None)
        .await;
    let mut visibility_by_id: Vec<_> = visibility_by_id.unwrap().into_iter().collect();
    visibility_by_id.sort();
    assert_eq!(
        visibility_by_id,
        [
            ("global".into(), true),
            ("private".into(), false),
            ("tenant".into(), true)
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn global_resource_id_is_reserved_in_all_tenants() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let rejected = |outcome: Result<(), StoreError>, expected: &str| match outcome {
        Err(StoreError::Conflict(text) | StoreError::Illegal(text)) => assert!(text.contains(expected), "{text}"),
        other => panic!("{expected}: {other:?}"),
    };
    let create =
        async |tenant: &str, id: &str, visibility| store.blueprint_create(&blueprint(tenant, id, visibility, 0)).await;
    create(NORTH, "a", global()).await.unwrap();
    rejected(
        create(SOUTH, "a", Visibility::PRIVATE).await,
        "global resource of another tenant",
    );
    create(SOUTH, "b", Visibility::PRIVATE).await.unwrap();
    rejected(create(NORTH, "b", global()).await, "cannot be global");
    create(NORTH, "b", Visibility::TENANT).await.unwrap();

    // The same check applies when an existing object becomes global, and visibility cannot be narrowed.
    let b = proofs::object::<BlueprintId>(NORTH, "b");
    rejected(store.visibility_set(&b, global()).await, "cannot be global");
    rejected(
        store.visibility_set(&b, Visibility::PRIVATE).await,
        "wider visibility: tenant",
    );

    // A deployment cannot be more visible than its blueprint.
    create(NORTH, "c", Visibility::PRIVATE).await.unwrap();
    rejected(
        store.deployment_create(&deployment(NORTH, "c", global(), 0)).await,
        "can't be wider",
    );
    store
        .deployment_create(&deployment(NORTH, "c", Visibility::TENANT, 0))
        .await
        .unwrap();
    let c = proofs::object::<DeploymentId>(NORTH, "c");
    rejected(store.visibility_set(&c, Visibility::TENANT).await, "can't be wider");
    store
        .visibility_set(&proofs::object::<BlueprintId>(NORTH, "c"), Visibility::TENANT)
        .await
        .unwrap();
    store.visibility_set(&c, Visibility::TENANT).await.unwrap();
    let ben = TenantScope::from(&reader(NORTH, "ben"));
    assert!(
        store
            .resource_get::<Value>(Resource::DEPLOYMENTS, &ben, "c")
            .await
            .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deployment_needs_visible_site_and_follows_site_changes() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let anna = store.user_id(&"anna".into()).await.unwrap();
    for visibility in [Visibility::PRIVATE, Visibility::TENANT] {
        let name = visibility.as_str();
        store.site_create(&site(NORTH, name, visibility, anna)).await.unwrap();
    }
    store.site_create(&site(SOUTH, "hill", global(), 0)).await.unwrap();
    store
        .blueprint_create(&blueprint(NORTH, "d", Visibility::TENANT, anna))
        .await
        .unwrap();
    let at = |site: &str| NewDeployment {
        site: Some(site.into()),
        ..deployment(NORTH, "d", Visibility::TENANT, anna)
    };
    let nowhere = store.deployment_create(&at("nowhere")).await;
    assert!(matches!(nowhere, Err(StoreError::NotFound(text)) if text.contains("`nowhere`")));
    let hidden = store.deployment_create(&at("private")).await;
    assert!(matches!(hidden, Err(StoreError::Illegal(text)) if text.contains("its site `private`")));
    store.deployment_create(&at("hill")).await.unwrap();

    let deployment = store
        .writable_resource(member(&store, NORTH, "ben").await, &DeploymentId::from("d"))
        .await
        .unwrap();
    let site_now = async || {
        let now = store
            .resource_get::<Value>(Resource::DEPLOYMENTS, &TenantScope::All, "d")
            .await
            .unwrap();
        now["site_name"].as_str().map(str::to_owned)
    };
    assert_eq!(site_now().await.as_deref(), Some("hill"));
    let unseen = store.deployment_site_set(&deployment, Some(&"private".into())).await;
    assert!(matches!(unseen, Err(StoreError::NotFound(_))));
    store
        .deployment_site_set(&deployment, Some(&"tenant".into()))
        .await
        .unwrap();

    let own = async |name: &str| {
        store
            .writable_resource(member(&store, NORTH, "anna").await, &SiteName::from(name))
            .await
            .unwrap()
    };
    let change = |name: &str| SiteChange {
        name: Some(name.into()),
        location: Some(None),
        visibility: None,
    };
    let taken = store.site_update(&own("tenant").await, &change("private")).await;
    assert!(matches!(taken, Err(StoreError::Conflict(text)) if text.contains("name=private already exists")));
    store
        .site_update(&own("tenant").await, &change("valley"))
        .await
        .unwrap();
    assert_eq!(site_now().await.as_deref(), Some("valley"));
    let valley = store
        .resource_get::<Value>(Resource::SITES, &TenantScope::All, "valley")
        .await
        .unwrap();
    assert_eq!(valley["location"], Value::Null);
    let hill = store
        .resource_get::<Value>(Resource::SITES, &TenantScope::All, "hill")
        .await
        .unwrap();
    assert_eq!(hill["location"], "32.5, 34.0");
    store.site_delete(&own("valley").await).await.unwrap();
    assert_eq!(site_now().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parents_workflow_does_not_let_other_users_uninstall_its_child() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let anna = store.user_id(&"anna".into()).await.unwrap();
    let component = NewDependency {
        creator: "component.node".into(),
        target: Some("child".into()),
        ..NewDependency::default()
    };
    for (id, dependencies) in [("child", Vec::new()), ("parent", vec![component])] {
        store
            .blueprint_create(&blueprint(NORTH, id, Visibility::TENANT, anna))
            .await
            .unwrap();
        let new = NewDeployment {
            dependencies,
            ..deployment(NORTH, id, Visibility::TENANT, anna)
        };
        store.deployment_create(&new).await.unwrap();
    }
    let parent = NewExecution {
        workflow: "scale".into(),
        ..installation("parent", anna)
    };
    store.execution_create(&parent).await.unwrap();
    let admin = 0;
    let mut uninstall = NewExecution {
        workflow: "uninstall".into(),
        ..installation("child", admin)
    };
    let rejected = store.execution_create(&uninstall).await;
    assert!(matches!(rejected, Err(StoreError::InUse(_))), "{rejected:?}");
    uninstall.deployment = proofs::object_for_execution(NORTH, "child".into(), parent.id);
    store.execution_create(&uninstall).await.unwrap();
}
