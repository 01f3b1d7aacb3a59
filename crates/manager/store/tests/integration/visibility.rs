//! Who sees and changes what, against a real PostgreSQL: objects of three visibilities, looked at by users of their tenant and of another one.

use conclave_store::{
    GroupChange, GroupMembers, ListQuery, Member, NewBlueprint, NewDeployment, NewExecution, NewInstance, NewNode,
    NewProvider, NewSecret, NewSite, Part, Reader, Resource, SiteChange, Store, StoreError, TenantScope, Visibility,
};
use conclave_testkit::TestDatabase;
use conclave_types::{EventKind, EventRecord, ExecutionId};
use serde_json::{Value, json};
use uuid::Uuid;

const NORTH: &str = "north";
const SOUTH: &str = "south";

#[allow(clippy::disallowed_methods, reason = "nobody is asked for a permission here")]
fn global() -> Visibility {
    Visibility::global()
}

fn reader(tenant: &str, user: &str) -> Reader {
    Reader {
        tenant: tenant.into(),
        user: user.into(),
    }
}

async fn store(server: &TestDatabase) -> Store {
    let store = server.store().await;
    for tenant in [NORTH, SOUTH] {
        store.tenant_create(tenant).await.unwrap();
    }
    for (user, system, tenant, role) in [
        ("anna", "default", NORTH, "user"),
        ("ben", "default", NORTH, "user"),
        ("mia", "default", NORTH, "manager"),
        ("sue", "default", SOUTH, "manager"),
        ("root", "sys_admin", NORTH, "viewer"),
    ] {
        store.user_create(user, "hash", system).await.unwrap();
        store.member_add(tenant, Member::User(user), role).await.unwrap();
    }
    // Gil manages by his group alone.
    store.user_create("gil", "hash", "default").await.unwrap();
    store.user_group_create("managers", "default", None).await.unwrap();
    store.user_group_add("managers", "gil").await.unwrap();
    store
        .member_add(NORTH, Member::Group("managers"), "manager")
        .await
        .unwrap();
    store
}

fn blueprint(tenant: &str, id: &str, visibility: Visibility, creator: i32) -> NewBlueprint {
    NewBlueprint {
        tenant: tenant.into(),
        id: id.into(),
        visibility,
        creator,
        main_file_name: "blueprint.yaml".into(),
        description: None,
        plan: json!({"nodes": []}),
        labels: json!([]),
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
        numbers: [1, 1, 1, 0, -1],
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
        tenant: tenant.into(),
        id: id.into(),
        display_name: id.into(),
        blueprint: id.into(),
        visibility,
        creator,
        description: None,
        inputs: json!({}),
        outputs: json!({}),
        capabilities: json!({}),
        workflows: json!({}),
        groups: json!({}),
        scaling_groups: json!({}),
        site: None,
        labels: json!([{"key": "for", "value": visibility.as_str()}]),
        resource_tags: json!({}),
        runtime_only_evaluation: false,
        create_execution: ExecutionId(Uuid::now_v7()),
        nodes: vec![node],
        instances: vec![instance],
        dependencies: Vec::new(),
        schedules: Vec::new(),
        default_groups: Vec::new(),
    }
}

fn site(tenant: &str, name: &str, visibility: Visibility, creator: i32) -> NewSite {
    NewSite {
        tenant: tenant.into(),
        name: name.into(),
        location: Some((32.5, 34.0)),
        visibility,
        creator,
    }
}

/// Anna's things of one visibility, all called by it.
async fn make(store: &Store, anna: i32, visibility: Visibility) {
    let id = visibility.as_str();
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
    store
        .deployment_group_put(&reader(NORTH, "anna"), id, anna, &group)
        .await
        .unwrap();
    let provider = NewProvider {
        tenant: NORTH.into(),
        name: id.into(),
        kind: "local".into(),
        connection: None,
        visibility,
        creator: anna,
    };
    store.provider_create(&provider).await.unwrap();
    let secret = NewSecret {
        tenant: NORTH.into(),
        key: id.into(),
        value: Some(vec![1]),
        visibility,
        creator: anna,
        ..NewSecret::default()
    };
    store.secret_create(&secret).await.unwrap();
    store.site_create(&site(NORTH, id, visibility, anna)).await.unwrap();
    let execution = NewExecution {
        id: ExecutionId(Uuid::now_v7()),
        tenant: NORTH.into(),
        deployment: id.into(),
        workflow: "install".into(),
        parameters: json!({}),
        creator: anna,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_users: false,
        queue: false,
        scheduled_for: None,
        group: None,
        wait_after_fail: 600,
        token_hash: id.into(),
    };
    store.execution_create(&execution).await.unwrap();
    let kind = EventKind::Event {
        event_type: "workflow_started".into(),
    };
    let at = "2026-01-02T03:04:05Z".parse().unwrap();
    let event = EventRecord {
        message: id.into(),
        ..EventRecord::new(Uuid::now_v7(), execution.id, kind, at)
    };
    store.events_insert(&[event]).await.unwrap();
}

/// What somebody sees of Anna's things, by their visibility.
async fn seen(store: &Store, resource: Resource, scope: &TenantScope) -> Vec<String> {
    let field = match resource {
        _ if resource == Resource::SECRETS => "key",
        _ if [Resource::SECRETS_PROVIDERS, Resource::SITES].contains(&resource) => "name",
        _ if [Resource::NODES, Resource::NODE_INSTANCES, Resource::EXECUTIONS].contains(&resource) => "deployment_id",
        _ if resource == Resource::EVENTS => "message",
        _ => "id",
    };
    let mut query = ListQuery::all(scope.clone());
    if resource == Resource::EXECUTIONS {
        query = query.with("workflow_id", "install");
    }
    let items = store.list(resource, &query).await.unwrap().items;
    let name = |item: &Value| item[field].as_str().unwrap().to_owned();
    let mut names: Vec<String> = items.iter().map(name).collect();
    names.sort();
    names
}

async fn labels(store: &Store, part: Part, query: &ListQuery) -> (Vec<String>, i64) {
    let page = store.parts(Resource::DEPLOYMENTS, &part, &[], query).await.unwrap();
    let texts = page.items.iter().map(|item| item.as_str().unwrap().to_owned());
    (texts.collect(), page.total)
}

#[tokio::test(flavor = "multi_thread")]
async fn everybody_sees_what_he_may_and_no_more() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let anna = store.user_id("anna").await.unwrap();
    for visibility in [Visibility::PRIVATE, Visibility::TENANT, global()] {
        make(&store, anna, visibility).await;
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
    let doings = [Resource::EXECUTIONS, Resource::EVENTS];
    for (tenant, user, of_objects, of_doings) in [
        (NORTH, "anna", all, all),
        (NORTH, "ben", &["global", "tenant"], &["global", "tenant"]),
        (NORTH, "mia", all, all),
        (NORTH, "gil", all, all),
        (NORTH, "root", all, all),
        (NORTH, "admin", all, all),
        (SOUTH, "sue", &["global"], &[]),
        // Whoever has no role in a tenant gets no further than its name.
        (SOUTH, "anna", &["global"], &[]),
    ] {
        let scope = TenantScope::from(&reader(tenant, user));
        for (resources, expected) in [(&objects[..], of_objects), (&doings, of_doings)] {
            for resource in resources {
                assert_eq!(
                    seen(&store, *resource, &scope).await,
                    expected,
                    "{user} in {tenant}: {resource:?}"
                );
            }
        }
        let query = ListQuery::all(scope.clone());
        assert_eq!(
            labels(&store, Part::LabelValues("for".into()), &query).await.0,
            of_objects,
            "{user} in {tenant}"
        );
        assert_eq!(
            labels(&store, Part::LabelKeys, &query).await,
            (vec!["for".to_owned()], 1)
        );
        for id in all {
            let one = store.one(Resource::BLUEPRINTS, &scope, id).await;
            assert_eq!(one.is_ok(), of_objects.contains(id), "{user}: {id}");
            let own = store.own(&reader(tenant, user), Resource::DEPLOYMENTS, id).await;
            let may = tenant == NORTH && of_objects.contains(id);
            assert_eq!(own.is_ok(), may, "{user}: {id}");
            let secret = store.secret_get(tenant, user, id).await.unwrap();
            assert_eq!(secret.is_some(), of_objects.contains(id), "{user}: {id}");
        }
    }
    assert_eq!(seen(&store, Resource::EXECUTIONS, &TenantScope::All).await, all);
    let page = ListQuery {
        size: Some(1),
        offset: 1,
        search: Some("E".into()),
        ..ListQuery::all(TenantScope::All)
    };
    let values = labels(&store, Part::LabelValues("for".into()), &page).await;
    assert_eq!(values, (vec!["tenant".to_owned()], 2));
    // The upload of a blueprint is hidden with it.
    let uploads = ListQuery::all((&reader(NORTH, "ben")).into()).with("workflow_id", "upload_blueprint");
    assert_eq!(store.list(Resource::EXECUTIONS, &uploads).await.unwrap().total, 2);
    let from_south = store.own(&reader(SOUTH, "sue"), Resource::BLUEPRINTS, "global").await;
    assert!(matches!(from_south, Err(StoreError::Illegal(text)) if text.contains("its own, `north`")));

    let ben = TenantScope::from(&reader(NORTH, "ben"));
    let sights = store.sights(Resource::BLUEPRINTS, &ben, Some(NORTH), None).await;
    let mut sights: Vec<_> = sights.unwrap().into_iter().collect();
    sights.sort();
    assert_eq!(
        sights,
        [
            ("global".into(), true),
            ("private".into(), false),
            ("tenant".into(), true)
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_takes_the_id_of_what_all_tenants_see() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let refused = |outcome: Result<(), StoreError>, word: &str| match outcome {
        Err(StoreError::Conflict(text) | StoreError::Illegal(text)) => assert!(text.contains(word), "{text}"),
        other => panic!("{word}: {other:?}"),
    };
    let create =
        async |tenant: &str, id: &str, visibility| store.blueprint_create(&blueprint(tenant, id, visibility, 0)).await;
    create(NORTH, "a", global()).await.unwrap();
    refused(
        create(SOUTH, "a", Visibility::PRIVATE).await,
        "global resource of another tenant",
    );
    create(SOUTH, "b", Visibility::PRIVATE).await.unwrap();
    refused(create(NORTH, "b", global()).await, "cannot be global");
    create(NORTH, "b", Visibility::TENANT).await.unwrap();

    // What is there becomes global on the same terms, and nothing is taken back.
    let own = async |resource, id: &str| store.own(&reader(NORTH, "admin"), resource, id).await.unwrap();
    let b = own(Resource::BLUEPRINTS, "b").await;
    refused(store.visibility_set(&b, global()).await, "cannot be global");
    refused(
        store.visibility_set(&b, Visibility::PRIVATE).await,
        "wider visibility: tenant",
    );

    // A deployment is seen by no more than its blueprint is.
    create(NORTH, "c", Visibility::PRIVATE).await.unwrap();
    refused(
        store.deployment_create(&deployment(NORTH, "c", global(), 0)).await,
        "can't be wider",
    );
    store
        .deployment_create(&deployment(NORTH, "c", Visibility::TENANT, 0))
        .await
        .unwrap();
    let c = own(Resource::DEPLOYMENTS, "c").await;
    refused(store.visibility_set(&c, Visibility::TENANT).await, "can't be wider");
    store
        .visibility_set(&own(Resource::BLUEPRINTS, "c").await, Visibility::TENANT)
        .await
        .unwrap();
    store.visibility_set(&c, Visibility::TENANT).await.unwrap();
    let ben = TenantScope::from(&reader(NORTH, "ben"));
    assert!(store.one(Resource::DEPLOYMENTS, &ben, "c").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_is_seen_with_its_site_and_goes_along_with_it() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let (anna, ben) = (
        store.user_id("anna").await.unwrap(),
        store.user_id("ben").await.unwrap(),
    );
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
        .own(&reader(NORTH, "anna"), Resource::DEPLOYMENTS, "d")
        .await
        .unwrap();
    let site_now = async || {
        let now = store.one(Resource::DEPLOYMENTS, &TenantScope::All, "d").await.unwrap();
        now["site_name"].as_str().map(str::to_owned)
    };
    assert_eq!(site_now().await.as_deref(), Some("hill"));
    let unseen = store.deployment_site_set(&deployment, ben, Some("private")).await;
    assert!(matches!(unseen, Err(StoreError::NotFound(_))));
    store
        .deployment_site_set(&deployment, ben, Some("tenant"))
        .await
        .unwrap();

    let own = async |name: &str| store.own(&reader(NORTH, "anna"), Resource::SITES, name).await.unwrap();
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
    let valley = store.one(Resource::SITES, &TenantScope::All, "valley").await.unwrap();
    assert_eq!(valley["location"], Value::Null);
    let hill = store.one(Resource::SITES, &TenantScope::All, "hill").await.unwrap();
    assert_eq!(hill["location"], "32.5, 34.0");
    store.site_delete(&own("valley").await).await.unwrap();
    assert_eq!(site_now().await, None);
}
