//! Components, shared resources and the other built-in types that compose deployments
//! (docs/applications/composition.md).

use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, blueprint, pack_plugin, wait_for};
use serde_json::{Value, json};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

const LEAF: &str = "
inputs: {port: {default: 80}, gate: {default: /}}
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent, inputs: {gate: {get_input: gate}}}
capabilities: {port: {value: {get_input: port}}}
";
const LEAF_FILES: &[(&str, &str)] = &[(
    "create.sh",
    "#!/bin/sh\necho creating the app\nuntil [ -e $gate ]; do sleep 0.1; done",
)];

/// Returns a blueprint with `count` components of an uploaded blueprint.
fn parent_of(child: &str, count: u32, deployment: &str) -> String {
    format!(
        "node_templates:
  child:
    type: cloudify.nodes.Component
    capabilities: {{scalable: {{properties: {{default_instances: {count}}}}}}}
    properties: {{resource_config: {{blueprint: {{id: {child}, external_resource: true}}, deployment: {deployment}}}}}
"
    )
}

pub(crate) async fn deployments(api: &Api) -> Vec<String> {
    api.column("/deployments?_sort=id", "id").await
}

pub(crate) async fn installs(api: &Api, deployment: &str) -> Vec<Value> {
    api.list(&format!(
        "/executions?deployment_id={deployment}&workflow_id=install&_sort=created_at"
    ))
    .await
}

/// Starts installing `parent`, and returns its execution once `child` is waiting for the file `gate`.
pub(crate) async fn start_gated(api: &Api, gate: &std::path::Path) -> Value {
    api.upload("leaf", LEAF, LEAF_FILES).await;
    api.deploy(
        "parent",
        &parent_of("leaf", 1, &json!({"id": "child", "inputs": {"gate": gate}}).to_string()),
        &[],
    )
    .await;
    let execution = api.start("parent", "install", json!({})).await;
    wait_for("the child's script", TIMEOUT, || async {
        let lines = api
            .try_send("GET /events?deployment_id=child", Value::Null)
            .await
            .ok()?;
        lines.to_string().contains("creating the app").then_some(())
    })
    .await;
    execution
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_follows_its_parent() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let parent = "
inputs: {port: {default: 81}}
node_templates:
  db:
    type: cloudify.nodes.ServiceComponent
    properties:
      secrets: {token: abc}
      resource_config:
        blueprint: {id: leaf, blueprint_archive: parts/leaf}
        deployment: {id: db, inputs: {port: {get_input: port}}}
outputs: {port: {value: {get_attribute: [db, capabilities, port]}}}
";
    let leaf = blueprint(LEAF);
    let files = [
        ("parts/leaf/blueprint.yaml", leaf.as_str()),
        ("parts/leaf/create.sh", LEAF_FILES[0].1),
    ];
    api.deploy("shop", parent, &files).await;
    let install = api.run("shop", "install", json!({})).await;
    assert!(api.log(&install).await.contains("creating the app"));
    assert_eq!(api.get("/deployments/shop/outputs").await["outputs"]["port"], 81);
    assert_eq!(api.get("/deployments/shop").await["sub_services_count"], 1);
    assert_eq!(api.get("/secrets/token").await["value"], "abc");
    let uninstall = json!({"deployment_id": "db", "workflow_id": "uninstall"});
    api.assert_rejected("POST /executions", uninstall, &["dependent_exists_error", "shop"])
        .await;

    api.run("shop", "check_status", json!({})).await;
    let update = api
        .send(
            "PUT /deployment-updates/shop/update/initiate",
            json!({"inputs": {"port": 82}}),
        )
        .await;
    api.succeed(&update["execution_id"]).await;
    assert_eq!(api.get("/deployments/shop/outputs").await["outputs"]["port"], 82);
    assert_eq!(installs(&api, "db").await[0]["created_by"], "admin");

    api.run("shop", "uninstall", json!({})).await;
    assert_eq!(deployments(&api).await, ["shop"]);
    assert_eq!(api.column("/blueprints", "id").await, ["shop"]);
    assert_eq!(
        api.list("/secrets").await.len() + api.list("/deployments/inter-deployment-dependencies").await.len(),
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_leaves_a_foreign_deployment_with_its_id_alone() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("leaf", LEAF, LEAF_FILES).await;
    api.deploy("parent", &parent_of("leaf", 1, "{id: leaf}"), &[]).await;
    api.run_failing("parent", "install", json!({}), "already exists").await;
    api.run("parent", "uninstall", json!({})).await;
    assert_eq!(deployments(&api).await, ["leaf", "parent"]);
}

/// Installs three levels of components with fewer operation slots than waiting parents.
async fn install_tree(widths: [u32; 3]) -> TestCluster {
    let config = json!({"workflows": {"concurrent_operations": 2}});
    let test = TestCluster::standalone_with(config.as_object().unwrap().clone()).await;
    let api = test.api(1);
    api.upload("leaf", LEAF, LEAF_FILES).await;
    api.upload("second", &parent_of("leaf", widths[2], "{}"), &[]).await;
    api.upload("first", &parent_of("second", widths[1], "{}"), &[]).await;
    api.deploy("root", &parent_of("first", widths[0], "{}"), &[]).await;
    let started = std::time::Instant::now();
    api.run("root", "install", json!({})).await;
    let components = widths[0] * (1 + widths[1] * (1 + widths[2]));
    println!("installed {components} components in {:?}", started.elapsed());
    assert_eq!(
        api.list("/deployments?installation_status=active").await.len(),
        components as usize + 1
    );
    api.run("root", "uninstall", json!({})).await;
    assert_eq!(deployments(&api).await, ["root"]);
    test
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_parents_hold_no_operation_slot() {
    install_tree([2, 1, 1]).await;
}

/// Prints the time beside that of 100 separate deployments of the same leaf.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; run deploy/test --extended composition"]
async fn a_hundred_components_install_three_levels_deep() {
    let test = install_tree([4, 4, 5]).await;
    let api = test.api(1);
    let started = std::time::Instant::now();
    let install = async |number: u32| {
        let id = format!("separate{number}");
        api.send(&format!("PUT /deployments/{id}"), json!({"blueprint_id": "leaf"}))
            .await;
        api.run(&id, "install", json!({})).await;
    };
    futures::StreamExt::for_each_concurrent(futures::stream::iter(0..100), 10, install).await;
    println!("installed 100 separate deployments in {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_creates_and_deletes_children() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("leaf", LEAF, LEAF_FILES).await;
    api.deploy("parent", &parent_of("leaf", 1, "{id: web, auto_inc_suffix: true}"), &[])
        .await;
    api.run("parent", "install", json!({})).await;
    api.run("parent", "scale", json!({"scalable_entity_name": "child", "delta": 2}))
        .await;
    assert_eq!(deployments(&api).await, ["parent", "web-0", "web-1", "web-2"]);
    api.run("parent", "scale", json!({"scalable_entity_name": "child", "delta": -2}))
        .await;
    assert_eq!(deployments(&api).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_and_resuming_a_parent_reaches_its_child() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let gate = test.dir().join("gate");
    let execution = start_gated(&api, &gate).await;
    let control = format!("POST /executions/{}", execution["id"].as_str().unwrap());
    wait_for("the parent to wait", TIMEOUT, || async {
        api.log(&execution)
            .await
            .contains("Started workflow install")
            .then_some(())
    })
    .await;
    api.send(&control, json!({"action": "cancel"})).await;
    assert_eq!(api.finish(&execution["id"]).await["status"], "cancelled");
    assert_eq!(
        api.finish(&installs(&api, "child").await[0]["id"]).await["status"],
        "cancelled"
    );

    std::fs::write(gate, "").unwrap();
    api.send(&control, json!({"action": "resume"})).await;
    api.succeed(&execution["id"]).await;
    assert_eq!(api.get("/deployments/child").await["installation_status"], "active");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cascading_workflow_runs_on_all_components_or_on_none() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let workflow = |name| {
        format!(
            "  {name}: {{mapping: default_workflows.cloudify.plugins.workflows.check_status, is_cascading: true}}\n"
        )
    };
    api.upload("leaf", &format!("{LEAF}workflows:\n{}", workflow("audit")), LEAF_FILES)
        .await;
    let parent = parent_of("leaf", 1, "{id: child}");
    api.deploy(
        "parent",
        &format!("{parent}workflows:\n{}{}", workflow("audit"), workflow("other")),
        &[],
    )
    .await;
    api.run("parent", "install", json!({})).await;

    api.assert_rejected(
        "POST /executions",
        json!({"deployment_id": "parent", "workflow_id": "other"}),
        &["other", "child"],
    )
    .await;
    assert_eq!(api.list("/executions?workflow_id=other").await.len(), 0);
    api.start("parent", "audit", json!({})).await;
    assert_eq!(
        api.column("/executions?workflow_id=audit&_sort=deployment_id", "deployment_id")
            .await,
        ["child", "parent"]
    );

    // Cancelling the parent's execution leaves an earlier and a later execution of the child alone.
    let schedule = async |deployment: &str| {
        let start = json!({"deployment_id": deployment, "workflow_id": "audit", "scheduled_time": "209901010000+0000"});
        api.send("POST /executions", start).await
    };
    schedule("child").await;
    let cascading = schedule("parent").await;
    schedule("child").await;
    let control = format!("POST /executions/{}", cascading["id"].as_str().unwrap());
    api.send(&control, json!({"action": "cancel"})).await;
    let audits = "/executions?deployment_id=child&workflow_id=audit&_sort=created_at";
    let statuses = api.column(audits, "status").await;
    assert_eq!(statuses[1..], ["scheduled", "cancelled", "scheduled"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_on_demand_shared_resource_is_installed_while_it_has_consumers() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("db", LEAF, LEAF_FILES).await;
    let consumer = "
node_templates:
  db:
    type: cloudify.nodes.SharedResource
    properties: {resource_config: {deployment: {id: db}}}
  app:
    type: cloudify.nodes.Root
    relationships:
      - type: cloudify.relationships.depends_on_shared_resource
        target: db
        target_interfaces:
          cloudify.interfaces.relationship_lifecycle:
            establish: {inputs: {workflow_id: check_status}}
            unlink: {inputs: {workflow_id: check_drift}}
outputs:
  port: {value: {get_attribute: [db, capabilities, port]}}
  computed: {value: {get_capability: [{get_attribute: [db, deployment, id]}, port]}}
";
    api.deploy("a", consumer, &[]).await;
    let connected_consumer = consumer.replace("depends_on_shared_resource", "connected_to_shared_resource");
    api.deploy("b", &connected_consumer, &[]).await;
    api.run_failing("a", "install", json!({}), "db is not installed").await;

    api.send(
        "PATCH /deployments/db",
        json!({"labels": [{"csys-obj-type": "on-demand-resource"}]}),
    )
    .await;
    for name in ["a", "b"] {
        api.run(name, "install", json!({})).await;
    }
    assert_eq!(api.get("/deployments/b/outputs").await["outputs"]["port"], 80);
    assert_eq!(installs(&api, "db").await.len(), 1);
    assert_eq!(
        api.list("/executions?deployment_id=db&workflow_id=check_status")
            .await
            .len(),
        2
    );
    assert!(
        api.get("/deployments/db").await["labels"]
            .to_string()
            .contains("csys-consumer-id")
    );
    for (name, status) in [("a", "active"), ("b", "inactive")] {
        api.run(name, "uninstall", json!({})).await;
        assert_eq!(api.get("/deployments/db").await["installation_status"], status);
    }
    assert!(
        !api.get("/deployments/db").await["labels"]
            .to_string()
            .contains("csys-consumer-id")
    );
    let unlink_executions = api.list("/executions?deployment_id=db&workflow_id=check_drift").await;
    assert_eq!(unlink_executions.len(), 2);

    // Each of these labels keeps the resource installed after its last consumer is uninstalled.
    let uninstall_off = json!({"csys-obj-type": "on-demand-uninstall-off"});
    let protection = json!({"csys-deletion-protection": "true"});
    for (label, is_protected) in [(uninstall_off, false), (protection, true)] {
        let labels = json!([{"csys-obj-type": "on-demand-resource"}, label]);
        api.send("PATCH /deployments/db", json!({"labels": labels})).await;
        api.run("a", "install", json!({})).await;
        let uninstall = api.run("a", "uninstall", json!({})).await;
        assert_eq!(
            api.get("/deployments/db").await["installation_status"],
            "active",
            "{label}"
        );
        let log = api.log(&uninstall).await;
        assert_eq!(
            log.contains("deployment db has deletion protection"),
            is_protected,
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_with_a_client_manages_its_child_and_plugins_in_another_tenant() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.send("POST /tenants/other", json!({})).await;
    let other = Api(test.client(1).in_tenant("other"));
    let leaf = "node_templates: {app: {type: cloudify.nodes.Root}}\ncapabilities: {port: {value: 80}}";
    other.upload("leaf", leaf, &[]).await;
    let (wagon, yaml) = pack_plugin(&test.dir().join("plugin"), "1.0.0");
    // Operations can read the test's directory.
    let ca_file = test.dir().join("client-ca.pem");
    std::fs::write(&ca_file, std::fs::read(test.cluster.ca_file()).unwrap()).unwrap();
    let admin = test.cluster.admin();
    let properties = json!({
        "client": {
            "host": test.cluster.node(1).address,
            "port": test.cluster.rest_port(),
            "protocol": "https",
            "cert": ca_file,
            "username": admin.username,
            "password": admin.password.expose(),
            "tenant": "other",
        },
        "plugins": {"test": {"wagon_path": wagon, "plugin_yaml_path": yaml}},
        "resource_config": {"blueprint": {"id": "leaf", "external_resource": true}, "deployment": {"id": "child"}},
    });
    let component = json!({"type": "cloudify.nodes.Component", "properties": properties});
    api.deploy("parent", &format!("node_templates: {{component: {component}}}"), &[])
        .await;

    api.run("parent", "install", json!({})).await;
    assert_eq!(other.get("/deployments/child").await["installation_status"], "active");
    assert_eq!(other.column("/plugins", "package_name").await, ["conclave-test-plugin"]);
    assert_eq!(deployments(&api).await, ["parent"]);
    assert!(api.list("/plugins").await.is_empty());
    let instances = api.instances("parent", "component").await;
    assert_eq!(instances[0]["runtime_properties"]["capabilities"], json!({"port": 80}));

    api.run("parent", "uninstall", json!({})).await;
    assert!(deployments(&other).await.is_empty());
    assert!(other.list("/plugins").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn blueprint_and_password_nodes_clean_up_but_keep_an_adopted_secret() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.send("PUT /secrets/existing", json!({"value": "kept"})).await;
    let nodes = "
node_templates:
  catalog:
    type: cloudify.nodes.Blueprint
    properties: {resource_config: {id: small, blueprint_archive: small.yaml, main_file_name: small.yaml}}
  borrowed:
    type: cloudify.nodes.Blueprint
    properties: {resource_config: {id: existing}}
  pin:
    type: cloudify.nodes.PasswordSecret
    properties: {secret_name: pin, length: 12, uppercase: -1, lowercase: -1, symbols: -1}
  adopted:
    type: cloudify.nodes.PasswordSecret
    properties: {secret_name: existing, use_secret_if_exists: true}
";
    let small = blueprint("node_templates: {a: {type: cloudify.nodes.Root}}");
    api.upload("existing", &small, &[]).await;
    api.deploy("d", nodes, &[("small.yaml", &small)]).await;
    api.run("d", "install", json!({})).await;
    assert_eq!(api.get("/blueprints/small").await["state"], "uploaded");
    let pin = api.get("/secrets/pin").await["value"].as_str().unwrap().to_owned();
    assert!(
        pin.len() == 12 && pin.bytes().all(|byte| byte.is_ascii_digit()),
        "{pin}"
    );
    assert_eq!(
        api.instances("d", "pin").await[0]["runtime_properties"]["password"],
        json!({"get_secret": "pin"})
    );

    let conflicting = "node_templates:
  catalog:
    type: cloudify.nodes.Blueprint
    properties: {resource_config: {id: existing, blueprint_archive: small.yaml}}
";
    api.deploy("e", conflicting, &[("small.yaml", &small)]).await;
    api.run_failing("e", "install", json!({}), "blueprint existing already exists")
        .await;

    api.run("e", "uninstall", json!({})).await;
    api.run("d", "uninstall", json!({})).await;
    assert_eq!(api.column("/blueprints?_sort=id", "id").await, ["d", "e", "existing"]);
    assert_eq!(api.column("/secrets", "key").await, ["existing"]);
}

/// Cloudify's Kubernetes plugin calls these functions.
#[tokio::test(flavor = "multi_thread")]
async fn plugins_can_wait_for_another_deployment() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let script = "from cloudify.manager import get_rest_client
from cloudify_types.component import polling
from cloudify_types.shared_resource.constants import WORKFLOW_EXECUTION_TIMEOUT
client = get_rest_client()
assert not polling.poll_with_timeout(lambda: polling.is_all_executions_finished(client, 'waiter'), timeout=0)
started = client.executions.start('leaf', 'install')
assert polling.verify_execution_state(client, started.id, 'leaf', True, 'terminated', WORKFLOW_EXECUTION_TIMEOUT)
assert polling.is_all_executions_finished(client, 'leaf')
";
    let waiter = "node_templates:
  a:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {start: {implementation: wait.py, max_retries: 0}}}
";
    api.deploy("leaf", "node_templates: {b: {type: cloudify.nodes.Root}}", &[])
        .await;
    api.deploy("waiter", waiter, &[("wait.py", script)]).await;
    api.run("waiter", "install", json!({})).await;
    assert_eq!(api.instances("leaf", "b").await[0]["state"], "started");
}
