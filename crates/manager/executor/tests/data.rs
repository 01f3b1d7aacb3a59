//! Tests intrinsic functions against a real database, reading both their own deployment and others.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::sync::Arc;

use conclave_blueprint::functions::EvaluationContext;
use conclave_executor::{DeploymentData, PropertyMasks, Section};
use conclave_net::ClusterKey;
use conclave_secrets::{SecretError, Secrets, SettingsStore};
use conclave_store::{
    AgentRow, ClaimedExecution, EncryptedValueKind, EncryptedValueLocation, GroupChange, GroupMembers, InstancePatch,
    MaskSubject, NewBlueprint, NewDeployment, NewInstance, NewNode, Store, StoreError, TenantUser, Visibility,
};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::fixtures::new_deployment;
use conclave_testkit_store::proofs;
use conclave_types::{ExecutionId, ExecutionStatus, OperationId};
use imbl::OrdMap;
use parking_lot::Mutex;
use serde_json::{Value, json};
use uuid::Uuid;

const TENANT: &str = "default_tenant";

/// In-memory replacement for the replicated key state of a single-node cluster.
#[derive(Default)]
struct Keys(Mutex<OrdMap<String, Value>>);

#[async_trait::async_trait]
impl SettingsStore for Keys {
    fn local(&self) -> OrdMap<String, Value> {
        self.0.lock().clone()
    }

    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError> {
        Ok(self.local())
    }

    async fn put(&self, name: String, value: Value) -> Result<(), SecretError> {
        self.0.lock().insert(name, value);
        Ok(())
    }
}

#[allow(clippy::disallowed_methods, reason = "this test setup needs no permission check")]
fn global() -> Visibility {
    Visibility::global()
}

async fn store(server: &TestDatabase) -> Store {
    let store = server.store().await;
    store.tenant_create(&proofs::cluster(), &"far".into()).await.unwrap();
    let blueprint = NewBlueprint {
        tenant: proofs::tenant(TENANT),
        id: "bp".into(),
        visibility: global(),
        main_file_name: "blueprint.yaml".into(),
        description: None,
        plan: Ok(json!({"nodes": []})),
        labels: Vec::new(),
        upload_execution: ExecutionId(Uuid::now_v7()),
    };
    store.blueprint_create(&blueprint).await.unwrap();
    store
}

/// Creates a deployment with three instances of node `bed`, all contained in the single instance of `host`.
async fn deploy(store: &Store, tenant: &str, id: &str, visibility: Visibility, capabilities: Value) {
    let node = |name: &str, count: i32, relationships: Value| NewNode {
        id: name.into(),
        type_name: "t".into(),
        type_hierarchy: json!(["t"]),
        host_id: None,
        properties: json!({"colour": "green", "depth": {"get_attribute": ["SELF", "measured"]}}),
        operations: json!({}),
        relationships,
        plugins: json!([{"name": "tool", "properties": {"wish": {"value": {"get_input": "wish"}}}}]),
        plugins_to_install: json!([]),
        instance_counts: [count, count, count, 0, -1],
    };
    let instance = |node: &str, index: i32, relationships: Value| NewInstance {
        id: format!("{node}_{id}{index}"),
        node_id: node.into(),
        index,
        host_id: Some(format!("host_{id}1")),
        relationships,
        scaling_groups: json!([]),
    };
    let contained = json!([{"target_id": "host", "type_hierarchy": ["cloudify.relationships.contained_in"]}]);
    let on_host = json!([{"target_name": "host", "target_id": format!("host_{id}1"), "type": "t"}]);
    let mut instances: Vec<NewInstance> = (1..=3).map(|index| instance("bed", index, on_host.clone())).collect();
    instances.push(instance("host", 1, json!([])));
    let labels = match tenant == TENANT && id != "env" {
        true => json!([{"key": "csys-obj-parent", "value": "env"}]),
        false => json!([]),
    };
    let deployment = NewDeployment {
        display_name: format!("The {id}"),
        visibility,
        inputs: json!({"wish": "roses"}),
        outputs: json!({
            "ip": {"value": {"get_attribute": ["host", "ip"]}},
            "bed": {"value": {"get_attribute": ["bed", "colour"]}},
            "lost": {"value": {"get_capability": ["nowhere", "soil"]}},
        }),
        capabilities,
        labels: serde_json::from_value(labels).unwrap(),
        resource_tags: json!({"by": {"get_sys": ["deployment", "owner"]}}),
        nodes: vec![node("host", 1, json!([])), node("bed", 3, contained)],
        instances,
        ..new_deployment(tenant, id, "bp")
    };
    store.deployment_create(&deployment).await.unwrap();
    let patch = InstancePatch {
        version: 1,
        runtime_properties: Some(json!({"ip": "10.0.0.7", "measured": 3})),
        ..InstancePatch::default()
    };
    let host = format!("host_{id}1");
    store
        .node_instance_update(&proofs::object(tenant, &host), &host.into(), &patch)
        .await
        .unwrap();
}

fn reader(tenant: &str, user: &str) -> TenantUser {
    TenantUser {
        tenant: tenant.into(),
        user: user.into(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_read_their_deployment_and_others() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let soil = json!({
        "soil": {"value": {"kinds": ["clay", {"get_attribute": ["host", "ip"]}]}},
        "circle": {"value": {"get_capability": ["env", "circle"]}},
    });
    deploy(&store, TENANT, "env", Visibility::TENANT, soil.clone()).await;
    deploy(&store, TENANT, "plant", Visibility::TENANT, json!({})).await;
    deploy(&store, "far", "world", global(), soil).await;
    let secrets = Secrets::new(
        store.clone(),
        Arc::new(Keys::default()),
        ClusterKey::generate().unwrap(),
    );
    let data = DeploymentData::load(
        &store,
        &secrets,
        reader(TENANT, "admin"),
        &"plant".into(),
        conclave_executor::Audience::Manager,
    )
    .await
    .unwrap();
    let value = json!({
        "input": {"get_input": "wish"},
        "joined": {"concat": [{"get_attribute": ["host", "ip"]}, ":", {"get_capability": ["env", "soil", "kinds", 0]}]},
        "far": {"get_capability": ["world", "soil", "kinds", 1]},
        "environment": {"get_environment_capability": ["soil", "kinds", 1]},
        "all": {"get_attributes_list": ["bed", "colour"]},
        "name": {"get_sys": ["deployment", "name"]},
        "depth": {"get_property": ["host", "depth"]},
    });
    let members = GroupMembers {
        deployments: vec!["env".into(), "plant".into()],
        of_groups: Vec::new(),
    };
    let group = GroupChange {
        members: Some(members),
        ..GroupChange::default()
    };
    store
        .deployment_group_put(&proofs::tenant(TENANT), &"all".into(), &group)
        .await
        .unwrap();
    let none = EvaluationContext::default();
    assert_eq!(
        data.evaluate(&value, &none).await.unwrap(),
        json!({
            "input": "roses", "joined": "10.0.0.7:clay", "far": "10.0.0.7", "environment": "10.0.0.7",
            "all": ["green", "green", "green"], "name": "The plant", "depth": 3,
        })
    );
    // The group member `plant` has no capabilities.
    let grouped = json!({
        "each": {"get_group_capability": ["all", "soil", "kinds", 0]},
        "by_id": {"get_group_capability": ["all", "deployment_id:soil", "kinds", 0]},
        "several": {"get_group_capability": ["all", ["soil", "sand"], "kinds"]},
    });
    assert_eq!(
        data.evaluate(&grouped, &none).await.unwrap(),
        json!({"each": ["clay"], "by_id": {"env": "clay"}, "several": [[["clay", "10.0.0.7"], null]]})
    );
    let env = DeploymentData::load(
        &store,
        &secrets,
        reader(TENANT, "admin"),
        &"env".into(),
        conclave_executor::Audience::Manager,
    )
    .await
    .unwrap();
    let consumers = env.evaluate(&json!({"get_consumers": "names"}), &none).await;
    assert_eq!(consumers.unwrap(), json!(["The plant"]));
    for (value, expected) in [
        (
            json!({"get_group_capability": ["none", "soil"]}),
            "deployment group 'none'",
        ),
        (
            json!({"get_capability": ["env", "sand"]}),
            "`sand` is not declared in deployment `env`",
        ),
        (json!({"get_capability": ["nowhere", "soil"]}), "nowhere"),
        (
            json!({"get_capability": ["env", "circle"]}),
            "check for a reference cycle",
        ),
        (json!({"get_secret": "none"}), "'none' was not found"),
    ] {
        let rejected = data.evaluate(&value, &none).await.unwrap_err().to_string();
        assert!(rejected.contains(expected), "{rejected}");
    }
    let outputs = data.section(Section::Outputs).await.unwrap();
    assert_eq!(outputs["ip"], "10.0.0.7");
    // The node has three instances, so the reference is ambiguous.
    assert!(outputs["bed"].as_str().unwrap().starts_with("<ERROR"), "{outputs:?}");
    assert!(outputs["lost"].as_str().unwrap().contains("nowhere"), "{outputs:?}");

    // Functions are also evaluated in the plugin, deployment and workflow fields of an operation's context.
    let task = json!({
        "operation": "i.dig",
        "instance": "host_plant1",
        "node": "host",
        "relationship": null,
        "plugin": "tool",
        "function": "tool.dig",
        "executor": "central_deployment_agent",
        "inputs": {},
        "has_functions": false,
        "max_retries": null,
        "retry_interval": null,
        "timeout": null,
        "timeout_recoverable": false,
        "retry_number": 0,
        "retried_task": null,
        "execute_after_ms": 0,
    });
    let claim = ClaimedExecution {
        settings: json!({}),
        id: ExecutionId(Uuid::now_v7()),
        owner_epoch: 1,
        tenant: TENANT.into(),
        deployment: "plant".into(),
        deployment_row_id: 1,
        blueprint: "bp".into(),
        former_blueprint: None,
        workflow: "install".into(),
        parameters: json!({"soil": {"get_capability": ["env", "soil", "kinds", 0]}}),
        status: ExecutionStatus::Started,
        resume: false,
        is_dry_run: false,
        wait_after_fail: 600,
        creator: "admin".into(),
    };
    let task = serde_json::from_value(task).unwrap();
    let call = data
        .call(OperationId(Uuid::now_v7()), &task, &claim, "token")
        .await
        .unwrap();
    let fields = &call.context.fields;
    assert_eq!(fields["plugin"]["properties"]["wish"]["value"], "roses");
    assert_eq!(fields["deployment_resource_tags"], json!({"by": "admin"}));
    assert_eq!(fields["workflow_parameters"], json!({"soil": "clay"}));

    // Deployment visibility depends on the user and the tenant.
    deploy(&store, TENANT, "hidden", Visibility::PRIVATE, json!({})).await;
    deploy(&store, "far", "theirs", Visibility::TENANT, json!({})).await;
    store
        .user_create(&proofs::cluster(), &"guest".into(), "hash", "default")
        .await
        .unwrap();
    for (user, id, is_visible) in [
        ("admin", "hidden", true),
        ("guest", "hidden", false),
        ("admin", "theirs", false),
    ] {
        let found = store
            .deployment_info_get_visible(&reader(TENANT, user), &id.into())
            .await;
        assert_eq!(found.is_ok(), is_visible, "{user} {id}");
        assert!(is_visible || matches!(found, Err(StoreError::NotFound(_))));
    }
}

#[tokio::test]
async fn an_older_deployment_masks_the_password_of_an_agent_from_version_0_5() {
    const PASSWORD: &str = "k3VqT8mZr1XwLp0aYc7NfB2sHd9GuE4j";
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    deploy(&store, TENANT, "env", Visibility::TENANT, json!({})).await;
    let keys = Arc::new(Keys::default());
    let secrets = Secrets::new(store.clone(), keys, ClusterKey::generate().unwrap());
    let settings = json!({
        "name": "old", "deployment_id": "env", "queue": "agent-old", "broker_pass": PASSWORD, "service_name": "old",
        "max_workers": 1, "heartbeat": 30, "extra_env": {}, "log_level": "info", "log_max_bytes": 1,
        "log_max_history": 1,
    });
    let location = EncryptedValueLocation {
        kind: EncryptedValueKind::AgentSettings,
        tenant: TENANT.into(),
        name: "old".into(),
    };
    let agent = AgentRow {
        name: "old".into(),
        host: "host_env1".into(),
        queue: "agent-old".into(),
        settings: secrets.encrypt(&location, &settings.to_string()).await.unwrap(),
        state: "started".into(),
        install_method: "remote".into(),
        heartbeat: 30,
        ..AgentRow::default()
    };
    let deployment = proofs::object::<conclave_model::DeploymentId>(TENANT, "env");
    store.agent_put(&deployment, &"env".into(), &agent).await.unwrap();
    let database = server.connect().await;
    database.batch_execute("DELETE FROM complete_masks").await.unwrap();

    let subject = MaskSubject::Deployment(TENANT.into(), "env".into());
    let mask = PropertyMasks::new(&store, &secrets, None).load(&subject).await.unwrap();
    let mut printed = json!(format!("agent-old:{PASSWORD}"));
    mask.apply(&mut printed);
    assert_eq!(printed, "agent-old:********");
}
