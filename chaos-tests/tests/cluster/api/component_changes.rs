//! Updates, heals and resumes of deployments with components and shared resources, which must destroy nothing by
//! surprise (docs/applications/composition.md#updates).

use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, blueprint, wait_for};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::composition::deployments;

/// A child whose `db` gets new data whenever it is created. A new `size` reinstalls `cache`, and a new `port` nothing.
/// No node has a `delete` operation, so no reinstall in it needs consent.
const DATABASE: &str = r##"
inputs:
  port: {type: integer, default: 5432, constraints: [{in_range: [1, 65535]}]}
  size: {default: 1}
  gate: {default: /}
node_types:
  Sized: {derived_from: cloudify.nodes.Root, properties: {size: {}}}
node_templates:
  db:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          inputs: {gate: {get_input: gate}}
          implementation: |
            #!/bin/sh -e
            until [ -e "$gate" ]; do sleep 0.1; done
            ctx instance runtime-properties data "$(cat /proc/sys/kernel/random/uuid)"
      maintenance:
        fail: {executor: central_deployment_agent, max_retries: 0, implementation: "#!/bin/sh\nexit 1"}
  cache: {type: Sized, properties: {size: {get_input: size}}}
capabilities: {port: {value: {get_input: port}}}
"##;

/// Returns a component node. `blueprint` and `deployment` are the flow-style entries of its `resource_config`.
pub(super) fn component(name: &str, blueprint: &str, deployment: &str) -> String {
    format!(
        "  {name}:
    type: cloudify.nodes.Component
    properties:
      resource_config: {{blueprint: {{{blueprint}}}, deployment: {{{deployment}}}}}
"
    )
}

const ONE_NODE: &str = "node_templates:\n  base: {type: cloudify.nodes.Root}\n";
const STORED_DATABASE: &str = "id: database, external_resource: true";

async fn data(api: &Api, deployment: &str) -> Value {
    let instance = api.instances(deployment, "db").await.remove(0);
    assert_eq!(instance["state"], "started", "{deployment}");
    instance["runtime_properties"]["data"].clone()
}

pub(super) async fn request_update(api: &Api, deployment: &str, body: Value) -> Value {
    let request = format!("POST /deployment-updates/{deployment}/update/initiate");
    api.send(&request, body).await
}

pub(super) async fn update(api: &Api, deployment: &str, body: Value) {
    api.succeed(&request_update(api, deployment, body).await["execution_id"])
        .await;
}

async fn input(api: &Api, deployment: &str, name: &str) -> Value {
    api.get(&format!("/deployments/{deployment}")).await["inputs"][name].take()
}

/// Returns `ACTION DEPLOYMENT/NODE` for each group in a list of a preview.
pub(super) fn summary(groups: &Value) -> Vec<String> {
    let describe = |group: &Value| {
        let text = |key: &str| group[key].as_str().unwrap_or_default().to_owned();
        format!("{} {}/{}", text("action"), text("deployment_id"), text("node_id"))
    };
    let mut lines: Vec<String> = groups.as_array().into_iter().flatten().map(describe).collect();
    lines.sort();
    lines
}

/// Installs `shop`, whose component `middle` has the component `leaf`.
async fn install_three_levels(api: &Api) {
    let header = "inputs: {port: {default: 5432}, size: {default: 1}, name: {default: middle}}\nnode_templates:\n";
    let inputs = "inputs: {port: {get_input: port}, size: {get_input: size}}";
    let middle = component("inner", STORED_DATABASE, &format!("id: leaf, {inputs}"));
    let deployment = format!("id: {{get_input: name}}, {inputs}");
    let shop = component("outer", "id: middle, external_resource: true", &deployment);
    api.upload("database", DATABASE, &[]).await;
    api.upload("middle", &format!("{header}{middle}"), &[]).await;
    api.deploy("shop", &format!("{header}{shop}"), &[]).await;
    api.run("shop", "install", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_is_validated_previewed_and_applied_at_every_depth() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_three_levels(&api).await;
    let before = data(&api, "leaf").await;

    let initiate = "POST /deployment-updates/shop/update/initiate";
    let expected = ["400", "component outer: component inner:", "port"];
    api.assert_rejected(initiate, json!({"inputs": {"port": 70000}}), &expected)
        .await;
    let invalid_replacement = json!({"inputs": {"port": 0, "name": "other"}, "allow_reinstall": true});
    api.assert_rejected(initiate, invalid_replacement, &expected).await;
    let preview = request_update(&api, "shop", json!({"inputs": {"size": 2}, "preview": true})).await;
    assert_eq!(
        summary(&preview["affected_instances"]),
        ["reinstall leaf/cache", "update /outer", "update middle/inner"]
    );
    api.assert_rejected(initiate, json!({"inputs": {"name": "other"}}), &["400", "-r outer_"])
        .await;
    let replacement = json!({"inputs": {"name": "other"}, "preview": true, "allow_reinstall": true});
    let preview = request_update(&api, "shop", replacement).await;
    let mut removals = summary(&preview["affected_instances"]);
    removals.retain(|line| !line.starts_with("add"));
    assert_eq!(
        removals,
        [
            "reinstall /outer",
            "remove leaf/cache",
            "remove leaf/db",
            "remove middle/inner"
        ]
    );

    update(&api, "shop", json!({"inputs": {"port": "5434"}})).await;
    assert_eq!(input(&api, "leaf", "port").await, 5434);
    update(&api, "middle", json!({"force": true})).await;
    let updates = api.list("/executions?deployment_id=leaf&workflow_id=update").await;
    assert_eq!(
        updates.len(),
        1,
        "an input that is equal after its conversion is no change"
    );
    assert_eq!(data(&api, "leaf").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_applies_an_embedded_blueprint_secrets_and_a_siblings_capability() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("database", DATABASE, &[]).await;
    let parent = |secrets: &str, more_inputs: &str| {
        let first = component("first", "id: part, blueprint_archive: parts/db", "id: first");
        let inputs =
            format!("id: second, inputs: {{size: {{get_attribute: [first, capabilities, port]}}{more_inputs}}}");
        let second = component("second", STORED_DATABASE, &inputs);
        format!(
            "node_templates:
{first}      secrets: {secrets}
  between: {{type: cloudify.nodes.Root, relationships: [{{type: cloudify.relationships.depends_on, target: first}}]}}
{second}    relationships: [{{type: cloudify.relationships.depends_on, target: between}}]
"
        )
    };
    let old_part = blueprint(DATABASE);
    let new_part = blueprint(&DATABASE.replace("5432", "6543"));
    let old = parent("{token: a, dropped: a}", ", port: 81");
    let new = parent("{token: b, added: b}", "");
    api.deploy("shop", &old, &[("parts/db/blueprint.yaml", &old_part)])
        .await;
    api.upload("invalid", &new, &[("parts/db/blueprint.yaml", "node_templates: 5")])
        .await;
    api.upload("new", &new, &[("parts/db/blueprint.yaml", &new_part)]).await;
    api.run("shop", "install", json!({})).await;
    let before = [data(&api, "first").await, data(&api, "second").await];

    let initiate = "POST /deployment-updates/shop/update/initiate";
    api.assert_rejected(initiate, json!({"blueprint_id": "invalid"}), &["component first"])
        .await;
    let started = request_update(&api, "shop", json!({"blueprint_id": "new"})).await;
    assert_eq!(
        summary(&started["possibly_affected_instances"]),
        ["reinstall second/cache"]
    );
    api.succeed(&started["execution_id"]).await;
    assert_eq!(input(&api, "first", "port").await, 6543);
    assert_eq!(input(&api, "second", "size").await, 6543);
    assert_eq!(input(&api, "second", "port").await, 5432);
    assert_eq!(api.column("/secrets?_sort=key", "key").await, ["added", "token"]);
    assert_eq!(api.get("/secrets/token").await["value"], "b");
    assert_eq!([data(&api, "first").await, data(&api, "second").await], before);

    api.run("shop", "uninstall", json!({})).await;
    let blueprints = api.column("/blueprints?_sort=id", "id").await;
    assert_eq!(blueprints, ["database", "invalid", "new", "shop"]);
    assert!(api.list("/secrets").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_or_a_failure_of_the_child_never_uninstalls_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let gate = test.dir().join("gate");
    let failing = "  broken:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {executor: central_deployment_agent, max_retries: 0, implementation: \"#!/bin/sh\\nexit 1\"}
capabilities:";
    api.upload("database", DATABASE, &[]).await;
    api.upload("broken", &DATABASE.replace("capabilities:", failing), &[])
        .await;
    let node = component(
        "database",
        "id: {get_input: child}, external_resource: true",
        &format!("id: child, inputs: {{gate: {}}}", gate.display()),
    );
    let parent = format!(
        "inputs: {{child: {{default: database}}}}
node_templates:
{node}    interfaces: {{cloudify.interfaces.lifecycle: {{start: {{inputs: {{timeout: 1}}}}}}}}
"
    );
    api.deploy("shop", &parent, &[]).await;
    let install = api.run_failing("shop", "install", json!({}), "it continues").await;
    std::fs::write(gate, "").unwrap();
    let childs_install = api.list("/executions?deployment_id=child&workflow_id=install").await;
    api.succeed(&childs_install[0]["id"]).await;
    let before = data(&api, "child").await;

    let control = format!("POST /executions/{}", install["id"].as_str().unwrap());
    // A busy machine can exceed the timeout again.
    while api.finish(&install["id"]).await["status"] != "terminated" {
        let error = api.finish(&install["id"]).await["error"].take();
        assert!(error.as_str().unwrap().contains("it continues"), "{error}");
        api.send(&control, json!({"action": "resume"})).await;
    }
    assert_eq!(data(&api, "child").await, before);

    let started = request_update(&api, "shop", json!({"inputs": {"child": "broken"}})).await;
    let failed = api.finish(&started["execution_id"]).await;
    let error = failed["error"].as_str().unwrap_or_default();
    assert!(
        error.contains("deployment child") && error.contains("rolled back"),
        "{failed}"
    );
    assert!(!error.contains("failed too"), "{failed}");
    assert_eq!(api.get("/deployments/child").await["blueprint_id"], "database");
    assert_eq!(data(&api, "child").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_never_reinstalls_its_shared_deployment() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let on_demand = format!("{DATABASE}labels: {{csys-obj-type: {{values: [on-demand-resource]}}}}");
    api.deploy("db", &on_demand, &[]).await;
    let consumer = "
node_templates:
  db: {type: cloudify.nodes.SharedResource, properties: {resource_config: {deployment: {id: db}}}}
outputs: {port: {value: {get_attribute: [db, capabilities, port]}}}
";
    api.deploy("shop", consumer, &[]).await;
    api.run("shop", "install", json!({})).await;
    let before = data(&api, "db").await;

    api.run_failing("db", "execute_operation", json!({"operation": "maintenance.fail"}), "")
        .await;
    api.run("shop", "heal", json!({})).await;
    api.run("shop", "heal", json!({"force_reinstall": true})).await;
    update(&api, "db", json!({"inputs": {"port": 5433}, "force": true})).await;
    update(&api, "shop", json!({})).await;
    assert_eq!(api.get("/deployments/shop/outputs").await["outputs"]["port"], 5433);
    assert_eq!(data(&api, "db").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_that_cloudify_installed_takes_its_secrets_along() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("database", DATABASE, &[]).await;
    let node = component("database", STORED_DATABASE, "id: child");
    api.deploy(
        "shop",
        &format!("node_templates:\n{node}      secrets: {{token: a}}"),
        &[],
    )
    .await;
    api.run("shop", "install", json!({})).await;
    let mut instance = api.instances("shop", "database").await.remove(0);
    let properties = instance["runtime_properties"].as_object_mut().unwrap();
    properties.retain(|name, _| !name.starts_with('_'));
    let change = json!({"runtime_properties": properties.clone(), "version": instance["version"]});
    api.send(
        &format!("PATCH /node-instances/{}", instance["id"].as_str().unwrap()),
        change,
    )
    .await;
    api.send(
        "PATCH /deployments/child",
        json!({"labels": [{"csys-obj-parent": "shop"}]}),
    )
    .await;
    api.send("PATCH /secrets/token", json!({"value": "rotated"})).await;

    api.run("shop", "uninstall", json!({})).await;
    assert_eq!(deployments(&api).await, ["shop"]);
    assert!(api.list("/secrets").await.is_empty());
}

/// After each successful action, the tree must equal a fresh one, and a leaf that nothing removed keeps its data.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; run deploy/test --extended composition"]
async fn a_random_history_ends_in_the_declared_tree() {
    let seed = std::env::var("CONCLAVE_CHAOS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_three_levels(&api).await;
    let mut port = 5432;
    let mut known_data = data(&api, "leaf").await;
    for round in 0..20 {
        let action = random.random_range(0..6);
        println!("seed {seed}, round {round}: action {action}");
        match action {
            0 => {
                port += 1;
                update(
                    &api,
                    "shop",
                    json!({"inputs": {"port": port.to_string(), "size": round}}),
                )
                .await;
            }
            1 => {
                let started = request_update(&api, "shop", json!({"inputs": {"port": port + 1}})).await;
                tokio::time::sleep(Duration::from_millis(random.random_range(0..2000))).await;
                let control = format!("POST /executions/{}", started["execution_id"].as_str().unwrap());
                let cancelled = api.try_send(&control, json!({"action": "cancel"})).await;
                let ended = api.finish(&started["execution_id"]).await;
                println!("cancel: {:?}; {} {}", cancelled.err(), ended["status"], ended["error"]);
                port += i32::from(ended["status"] == "terminated");
            }
            2 => {
                api.run_failing(
                    "leaf",
                    "execute_operation",
                    json!({"operation": "maintenance.fail"}),
                    "",
                )
                .await;
                api.run("shop", "heal", json!({})).await;
            }
            3 => {
                api.send("DELETE /deployments/leaf?force=true", Value::Null).await;
                api.run("shop", "heal", json!({})).await;
                known_data = data(&api, "leaf").await;
            }
            4 => update(&api, "shop", json!({})).await,
            _ => {
                api.run("shop", "uninstall", json!({})).await;
                assert_eq!(deployments(&api).await, ["shop"]);
                api.run("shop", "install", json!({})).await;
                known_data = data(&api, "leaf").await;
            }
        }
        assert_eq!(deployments(&api).await, ["leaf", "middle", "shop"]);
        assert_eq!(input(&api, "leaf", "port").await, port);
        assert_eq!(data(&api, "leaf").await, known_data);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operation_that_times_out_fails_the_update_or_heal_and_reinstalls_nothing() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let slow_update = r##"  cache:
    interfaces:
      cloudify.interfaces.lifecycle:
        update: {executor: central_deployment_agent, timeout: 1, implementation: "#!/bin/sh\nsleep 600"}
    type: Sized
    properties: {size: {get_input: size}}"##;
    let plain = "  cache: {type: Sized, properties: {size: {get_input: size}}}";
    api.deploy("db", &DATABASE.replace(plain, slow_update), &[]).await;
    api.run("db", "install", json!({})).await;
    let started = request_update(&api, "db", json!({"inputs": {"size": 2}, "reinstall_on_failure": true})).await;
    assert_eq!(summary(&started["possibly_affected_instances"]), ["reinstall /cache"]);
    let failed = api.finish(&started["execution_id"]).await;
    assert!(
        failed["error"].as_str().unwrap_or_default().contains("due to timeout"),
        "{failed}"
    );
    assert!(!api.log(&failed).await.contains("Deleted node instance"));

    let slow_check = slow_update
        .replace("lifecycle", "validation")
        .replace("update", "check_status");
    api.deploy("slow", &DATABASE.replace(plain, &slow_check), &[]).await;
    api.run("slow", "install", json!({})).await;
    let failed = api.run_failing("slow", "heal", json!({}), "timed out").await;
    assert!(!api.log(&failed).await.contains("Deleted node instance"));
}

pub(super) const FAILING_NODE: &str = r##"  broken:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.depends_on, target: database}]
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {executor: central_deployment_agent, max_retries: 0, implementation: "#!/bin/sh\nexit 1"}
"##;

/// Runs an update of `shop` that must fail and be rolled back completely.
pub(super) async fn fail_update(api: &Api, body: Value) {
    let started = request_update(api, "shop", body).await;
    let failed = api.finish(&started["execution_id"]).await;
    let error = failed["error"].as_str().unwrap_or_default();
    assert!(
        error.contains("rolled back") && !error.contains("failed too"),
        "{failed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_or_a_reinstall_keeps_deployments_that_existed_before() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let on_demand = format!("{DATABASE}labels: {{csys-obj-type: {{values: [on-demand-resource]}}}}");
    for name in ["database", "second", "shared"] {
        api.deploy(name, &on_demand, &[]).await;
        api.run(name, "install", json!({})).await;
    }
    let all_data = async || {
        [
            data(&api, "database").await,
            data(&api, "second").await,
            data(&api, "shared").await,
        ]
    };
    let before = all_data().await;
    let nodes = |shared_node: &str| {
        let adopted = component(
            "database",
            STORED_DATABASE,
            "id: {get_input: child}, external_resource: true",
        );
        format!(
            "inputs: {{child: {{default: database}}}}
node_templates:
  {shared_node}:
    type: cloudify.nodes.SharedResource
    properties: {{resource_config: {{deployment: {{id: shared}}}}}}
{adopted}"
        )
    };
    api.upload("failing", &format!("{}{FAILING_NODE}", nodes("old")), &[])
        .await;
    api.upload("working", &nodes("old"), &[]).await;
    api.upload("renamed", &nodes("new"), &[]).await;
    api.deploy("shop", "node_templates: {}", &[]).await;

    fail_update(&api, json!({"blueprint_id": "failing"})).await;
    assert_eq!(all_data().await, before);
    update(&api, "shop", json!({"blueprint_id": "working"})).await;
    let preview = request_update(&api, "shop", json!({"blueprint_id": "shop", "preview": true})).await;
    assert_eq!(
        summary(&preview["affected_instances"]),
        [
            "remove /database",
            "remove /old",
            "remove shared/cache",
            "remove shared/db"
        ]
    );
    update(
        &api,
        "shop",
        json!({"blueprint_id": "renamed", "inputs": {"child": "second"}, "allow_reinstall": true}),
    )
    .await;
    assert_eq!(all_data().await, before);
    api.run("shop", "uninstall", json!({})).await;
    assert_eq!(deployments(&api).await, ["database", "second", "shared", "shop"]);
    assert_eq!(data(&api, "second").await, before[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_update_rolls_back_changed_and_added_children() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("database", DATABASE, &[]).await;
    let original = component("database", STORED_DATABASE, "id: child");
    api.deploy("shop", &format!("node_templates:\n{original}"), &[]).await;
    api.run("shop", "install", json!({})).await;
    let before = data(&api, "child").await;
    let changed = component("database", STORED_DATABASE, "id: child, inputs: {port: 81}");
    let added = component("extra", STORED_DATABASE, "id: added");
    let endless = FAILING_NODE
        .replace("target: database", "target: extra")
        .replace("exit 1", "sleep 600");
    api.upload("new", &format!("node_templates:\n{changed}{added}{endless}"), &[])
        .await;

    let started = request_update(&api, "shop", json!({"blueprint_id": "new"})).await;
    let has_reached_last_node = || async {
        let instances = api.instances("shop", "broken").await;
        (instances.first()?["state"] == "creating").then_some(())
    };
    wait_for(
        "the update's last node",
        Duration::from_secs(120),
        has_reached_last_node,
    )
    .await;
    assert_eq!(input(&api, "child", "port").await, 81);
    let control = format!("POST /executions/{}", started["execution_id"].as_str().unwrap());
    api.send(&control, json!({"action": "cancel"})).await;

    let ended = api.finish(&started["execution_id"]).await;
    assert_eq!(ended["status"], "cancelled");
    assert_eq!(input(&api, "child", "port").await, 5432, "{ended}");
    assert_eq!(data(&api, "child").await, before);
    assert_eq!(deployments(&api).await, ["child", "shop"], "{ended}");
}

/// Discards what a component notes once its child's update exists, as a kill at that moment does.
const LOSE_LATER_NOTES: &str = "
    CREATE FUNCTION lose_notes() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.runtime_properties -> '_last_update' ? 'id' THEN
            NEW.runtime_properties := OLD.runtime_properties;
        END IF;
        RETURN NEW;
    END $$;
    CREATE TRIGGER lose_notes BEFORE UPDATE ON node_instances FOR EACH ROW EXECUTE FUNCTION lose_notes()";

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_finds_the_update_that_a_killed_operation_has_started() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let parent = |deployment: &str| {
        format!(
            "node_templates:\n{}",
            component("database", STORED_DATABASE, deployment)
        )
    };
    api.upload("database", DATABASE, &[]).await;
    api.deploy("shop", &parent("id: child"), &[]).await;
    api.upload(
        "failing",
        &(parent("id: child, inputs: {port: 81}") + FAILING_NODE),
        &[],
    )
    .await;
    api.run("shop", "install", json!({})).await;
    update(&api, "child", json!({"inputs": {"port": 80}, "force": true})).await;
    let before = data(&api, "child").await;

    test.database(1).run(LOSE_LATER_NOTES).await.unwrap();
    fail_update(&api, json!({"blueprint_id": "failing"})).await;
    assert_eq!(input(&api, "child", "port").await, 80);
    assert_eq!(data(&api, "child").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_cannot_succeed_leaves_the_child_as_it_was() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let parent = |deployment: &str| {
        let node = component("database", "id: part, blueprint_archive: part", deployment);
        format!("node_templates:\n{node}")
    };
    let part = blueprint(DATABASE);
    let update_operation = r##"        update: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
      maintenance:"##;
    let with_update = part.replace("      maintenance:", update_operation);
    let files = [("part/blueprint.yaml", part.as_str())];
    api.deploy("shop", &parent("id: child"), &files).await;
    api.upload("taken", &parent("id: shop"), &files).await;
    api.upload("renamed", &parent("id: other"), &files).await;
    api.upload("illegal", &parent("id: my db"), &files).await;
    let adopter = component(
        "adopter",
        "id: shop, external_resource: true",
        "id: child, external_resource: true",
    );
    api.deploy("adopting", &format!("node_templates:\n{adopter}"), &[])
        .await;
    api.upload(
        "invalid",
        &parent("id: other"),
        &[("part/blueprint.yaml", "node_templates: 5")],
    )
    .await;
    let failing = parent("id: child, inputs: {port: 81}") + FAILING_NODE;
    api.upload("failing", &failing, &[("part/blueprint.yaml", &with_update)])
        .await;
    api.run("shop", "install", json!({})).await;
    update(&api, "child", json!({"inputs": {"port": 80}, "force": true})).await;
    let before = data(&api, "child").await;

    let initiate = "POST /deployment-updates/shop/update/initiate";
    for (blueprint, expected) in [
        ("taken", "shop already exists"),
        ("invalid", "component database"),
        ("illegal", "illegal characters"),
        ("adopting", "child cannot be adopted"),
    ] {
        let body = json!({"blueprint_id": blueprint, "allow_reinstall": true});
        api.assert_rejected(initiate, body, &[expected]).await;
    }
    api.run_failing("adopting", "install", json!({}), "already a component of shop")
        .await;
    api.run("adopting", "uninstall", json!({})).await;
    fail_update(&api, json!({"blueprint_id": "renamed", "skip_reinstall": true})).await;
    fail_update(&api, json!({"blueprint_id": "failing"})).await;
    assert_eq!(input(&api, "child", "port").await, 80);
    assert_eq!(data(&api, "child").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_preview_and_the_operation_ignore_another_blueprint_with_the_declared_id() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("part", DATABASE, &[]).await;
    api.deploy("shop", ONE_NODE, &[]).await;
    api.run("shop", "install", json!({})).await;
    let node = component("database", "id: part, blueprint_archive: part", "id: child");
    let embedded = blueprint(ONE_NODE);
    api.upload(
        "new",
        &format!("{ONE_NODE}{node}"),
        &[("part/blueprint.yaml", &embedded)],
    )
    .await;

    let started = request_update(&api, "shop", json!({"blueprint_id": "new"})).await;
    assert_eq!(
        summary(&started["affected_instances"]),
        ["add /database", "add child/base"]
    );
    api.succeed(&started["execution_id"]).await;
    assert_eq!(api.column("/nodes?deployment_id=child", "id").await, ["base"]);
    api.run("shop", "uninstall", json!({})).await;
    assert_eq!(api.column("/blueprints?_sort=id", "id").await, ["new", "part", "shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_preview_defers_only_errors_that_the_update_may_resolve() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", ONE_NODE, &[]).await;
    api.run("shop", "install", json!({})).await;
    let scaled = blueprint(
        "inputs: {count: {default: 1}, port: {type: integer, default: 1}}
node_templates:
  web:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: {get_input: count}}}}
",
    );
    let importing = "tosca_definitions_version: cloudify_dsl_1_4\nimports: ['plugin:absent']\n";
    let files = [
        ("scaled/blueprint.yaml", scaled.as_str()),
        ("importing/blueprint.yaml", importing),
    ];
    let unknown = "count: {get_capability: [absent, count]}";
    let unknown_and_invalid = format!("{unknown}, port: text");
    let plugins = "      plugins: {absent: {wagon_path: a.wgn, plugin_yaml_path: a.yaml}}\n";
    let cases = [
        ("unknown-input", "scaled", unknown, "", None),
        ("invalid-input", "scaled", &unknown_and_invalid, "", Some("port")),
        ("declared-plugin", "importing", "", plugins, None),
        ("missing-plugin", "importing", "", "", Some("Plugin absent")),
        (
            "quoted-placeholder",
            "scaled",
            "port: conclave.unknown-input",
            "",
            Some("port"),
        ),
        (
            "quoted-remedy",
            "scaled",
            "port: cfy plugins upload",
            plugins,
            Some("port"),
        ),
    ];
    for (id, archive, inputs, properties, expected_error) in cases {
        let source = format!("id: part, blueprint_archive: {archive}");
        let node = component("part", &source, &format!("id: child, inputs: {{{inputs}}}"));
        api.upload(id, &format!("{ONE_NODE}{node}{properties}"), &files).await;
        let body = json!({"blueprint_id": id, "preview": true});
        if let Some(expected) = expected_error {
            let initiate = "POST /deployment-updates/shop/update/initiate";
            api.assert_rejected(initiate, body, &["component part", expected]).await;
        } else {
            let preview = request_update(&api, "shop", body).await;
            assert_eq!(summary(&preview["affected_instances"]), ["add /part"], "{id}");
        }
    }
}
