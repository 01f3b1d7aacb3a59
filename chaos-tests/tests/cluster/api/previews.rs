//! A preview names what its workflow does, and no change of an update is forgotten
//! (docs/applications/workflows.md#previews).

use std::collections::BTreeSet;

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

const BLUEPRINT: &str = r##"
node_types:
  Resource:
    derived_from: cloudify.nodes.Root
    properties: {value: {default: old}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: &run {executor: central_deployment_agent, implementation: run.sh}
        delete: *run
        check_drift: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
node_templates:
  vm: {type: cloudify.nodes.Compute, properties: {agent_config: {install_method: none}}}
  db: {type: Resource, relationships: [{type: cloudify.relationships.contained_in, target: vm}]}
  rule: {type: Resource}
"##;
const RUN: &str = r#"#!/bin/sh
ctx instance runtime-properties applied "$(ctx node properties value)"
"#;
const FILES: &[(&str, &str)] = &[("run.sh", RUN)];

fn changed_blueprint() -> String {
    let changed = BLUEPRINT.replace(
        "rule: {type: Resource}",
        "rule: {type: Resource, properties: {value: new}}",
    );
    changed + "  extra: {type: Resource}\n"
}

/// Returns the entries of a preview's list, each as `ACTION NODE`.
fn entries(response: &Value, list: &str) -> BTreeSet<String> {
    let groups = response[list].as_array().into_iter().flatten();
    let entry = |group: &Value| {
        format!(
            "{} {}",
            group["action"].as_str().unwrap(),
            group["node_id"].as_str().unwrap()
        )
    };
    groups.map(entry).collect()
}

fn set(entries: &[&str]) -> BTreeSet<String> {
    entries.iter().map(|entry| (*entry).to_owned()).collect()
}

async fn preview(api: &Api, workflow: &str, parameters: Value) -> Result<Value, String> {
    let body = json!({"deployment_id": "app", "workflow_id": workflow, "parameters": parameters});
    api.try_send("POST /execution-previews", body).await
}

async fn update(api: &Api, body: Value) -> Value {
    let started = api.send("POST /deployment-updates/app/update/initiate", body).await;
    api.succeed(&started["execution_id"]).await;
    started
}

async fn instance(api: &Api, node: &str) -> Value {
    api.instances("app", node).await.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_built_in_workflow_previews_what_it_deletes() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("app", BLUEPRINT, FILES).await;
    let planned = preview(&api, "install", json!({})).await.unwrap();
    assert_eq!(
        entries(&planned, "affected_instances"),
        set(&["add db", "add rule", "add vm"])
    );
    api.run("app", "install", json!({})).await;
    let db = instance(&api, "db").await["id"].clone();
    let delete = "cloudify.interfaces.lifecycle.delete";
    let cases: [(&str, Value, &[&str]); 9] = [
        ("uninstall", json!({"node_ids": ["rule"]}), &["remove rule"]),
        ("reinstall", json!({"node_ids": ["db"]}), &["reinstall db"]),
        ("heal", json!({}), &[]),
        ("heal", json!({"node_instance_id": db}), &["reinstall db"]),
        (
            "scale",
            json!({"scalable_entity_name": "vm", "delta": 1}),
            &["add db", "add vm"],
        ),
        (
            "scale",
            json!({"scalable_entity_name": "vm", "delta": -1}),
            &["remove db", "remove vm"],
        ),
        (
            "execute_operation",
            json!({"operation": delete}),
            &["remove db", "remove rule"],
        ),
        (
            "rollback",
            json!({"full_rollback": true}),
            &["remove db", "remove rule", "remove vm"],
        ),
        ("restart", json!({}), &[]),
    ];
    for (workflow, parameters, expected) in cases {
        let planned = preview(&api, workflow, parameters).await.unwrap();
        assert_eq!(entries(&planned, "affected_instances"), set(expected), "{workflow}");
    }
    for workflow in api.get("/deployments/app").await["workflows"].as_array().unwrap() {
        match preview(&api, workflow["name"].as_str().unwrap(), json!({})).await {
            Ok(planned) => assert_eq!(planned["is_known"], true, "{workflow}"),
            Err(error) => assert!(error.contains("must be provided"), "{error}"),
        }
    }
    assert_eq!(api.list("/executions?deployment_id=app").await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn heal_and_scale_create_nothing_in_a_deployment_that_is_not_installed() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("app", BLUEPRINT, FILES).await;
    let scale_out = json!({"scalable_entity_name": "rule", "delta": 1});
    for state in ["uninitialized", "deleted"] {
        for (workflow, parameters) in [("heal", json!({"force_reinstall": true})), ("scale", scale_out.clone())] {
            let rejection = preview(&api, workflow, parameters.clone()).await.unwrap_err();
            assert!(rejection.contains("not installed"), "{rejection}");
            api.run_failing("app", workflow, parameters, "not installed").await;
        }
        assert_eq!(
            api.column("/node-instances?deployment_id=app", "state").await,
            [state; 3]
        );
        api.run("app", "install", json!({})).await;
        api.run("app", "heal", json!({})).await;
        api.run("app", "uninstall", json!({})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_change_stays_pending_until_an_update_applies_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("app", BLUEPRINT, FILES).await;
    api.run("app", "install", json!({})).await;
    api.upload("changed", &changed_blueprint(), FILES).await;
    let skipping = json!({"blueprint_id": "changed", "skip_reinstall": true, "skip_install": true});
    for _ in 0..2 {
        let started = update(&api, skipping.clone()).await;
        assert_eq!(
            entries(&started, "pending_instances"),
            set(&["add extra", "reinstall rule"])
        );
        let rule = instance(&api, "rule").await;
        assert_eq!(rule["runtime_properties"]["applied"], "old");
        assert_eq!(rule["system_properties"]["pending_reinstall"], true);
        assert_eq!(
            instance(&api, "extra").await["system_properties"]["pending_install"],
            true
        );
    }

    // This update installs the pending instance first, and then fails.
    let broken =
        "  broken: {type: Resource, relationships: [{type: cloudify.relationships.depends_on, target: extra}]}\n";
    let failing = [("run.sh", "#!/bin/sh\n[ $(ctx node id) != broken ]")];
    let blueprint = changed_blueprint().replace("run.sh}", "run.sh, max_retries: 0}") + broken;
    api.upload("broken", &blueprint, &failing).await;
    let body = json!({"blueprint_id": "broken", "skip_reinstall": true, "install_first": true});
    let failed = api.send("POST /deployment-updates/app/update/initiate", body).await;
    api.finish(&failed["execution_id"]).await;
    let failed = format!("/executions/{}", failed["execution_id"].as_str().unwrap());
    assert_eq!(api.get(&failed).await["can_resume"], true);

    let request = "POST /deployment-updates/app/update/initiate";
    api.assert_rejected(request, json!({}), &["400", "only a reinstall"])
        .await;
    let started = update(&api, json!({"allow_reinstall": true})).await;
    assert_eq!(
        entries(&started, "affected_instances"),
        set(&["add extra", "reinstall rule"])
    );
    let steps = Vec::from_iter(
        started["steps"]
            .as_array()
            .unwrap()
            .iter()
            .map(|step| &step["entity_id"][1]),
    );
    assert_eq!(steps, ["extra", "rule"], "cfy shows only the steps");
    assert_eq!(instance(&api, "rule").await["runtime_properties"]["applied"], "new");
    assert_eq!(instance(&api, "extra").await["state"], "started");
    assert_eq!(entries(&update(&api, json!({})).await, "affected_instances"), set(&[]));

    // Any other reinstall applies the change too.
    update(&api, json!({"blueprint_id": "app", "skip_reinstall": true})).await;
    assert_eq!(api.get(&failed).await["can_resume"], false);
    api.run("app", "reinstall", json!({"node_ids": ["rule"]})).await;
    assert_eq!(entries(&update(&api, json!({})).await, "affected_instances"), set(&[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_changes_the_policies_of_a_group() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let with_group = |group: &str| format!("{BLUEPRINT}groups: {{watched: {group}}}\n");
    let watched = |timeout: u32| {
        let policy = format!("{{type: cloudify.policies.types.host_failure, properties: {{service: [s{timeout}]}}}}");
        with_group(&format!("{{members: [vm], policies: {{silent: {policy}}}}}"))
    };
    api.deploy("app", BLUEPRINT, FILES).await;
    api.run("app", "install", json!({})).await;
    for (name, blueprint, policies) in [
        ("first", watched(1), 1),
        ("second", watched(2), 1),
        ("app", String::new(), 0),
    ] {
        if !blueprint.is_empty() {
            api.upload(name, &blueprint, FILES).await;
        }
        let started = update(&api, json!({"blueprint_id": name})).await;
        assert_eq!(entries(&started, "affected_instances"), set(&[]));
        assert_eq!(started["steps"][0]["entity_type"], "group");
        assert_eq!(
            api.get("/deployments/app").await["groups"],
            started["deployment_plan"]["groups"]
        );
        assert_eq!(api.list("/deployments/app/policies").await.len(), policies);
    }
    let policy = "{type: cloudify.policies.types.threshold, properties: {service: cpu, threshold: {get_input: limit}}}";
    let limited = with_group(&format!("{{members: [vm], policies: {{busy: {policy}}}}}")) + "inputs: {limit: {}}\n";
    api.upload("limited", &limited, FILES).await;
    update(&api, json!({"blueprint_id": "limited", "inputs": {"limit": 80}})).await;
    let invalid = json!({"inputs": {"limit": "abc"}});
    let rejection = api
        .try_send("POST /deployment-updates/app/update/initiate", invalid)
        .await
        .unwrap_err();
    assert!(rejection.contains("threshold"), "{rejection}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_install_can_be_resumed_after_an_update() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let failing = [("run.sh", "#!/bin/sh\necho 'no quota' >&2; exit 1")];
    let blueprint = BLUEPRINT.replace("run.sh}", "run.sh, max_retries: 0}");
    api.deploy("app", &blueprint, &failing).await;
    let install = api.run_failing("app", "install", json!({}), "no quota").await;
    api.upload("fixed", &format!("{blueprint}  extra: {{type: Resource}}\n"), FILES)
        .await;
    update(&api, json!({"blueprint_id": "fixed"})).await;
    let health = api.list("/deployment-health?id=app").await.remove(0);
    assert_eq!(
        (&health["execution_id"], &health["can_resume"]),
        (&install["id"], &json!(true))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heal_does_not_undo_a_failed_uninstall() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let script = "#!/bin/sh\ncase \"$(ctx node id) $(ctx operation name)\" in db*delete) echo busy >&2; exit 1;; esac";
    let blueprint = BLUEPRINT.replace("run.sh}", "run.sh, max_retries: 0}");
    api.deploy("app", &blueprint, &[("run.sh", script)]).await;
    api.run("app", "install", json!({})).await;
    let forced = json!({"force_reinstall": true, "node_instance_id": instance(&api, "rule").await["id"]});
    api.run("app", "uninstall", json!({"node_ids": ["rule"]})).await;
    api.run("app", "heal", forced.clone()).await;

    api.run_failing("app", "uninstall", json!({}), "busy").await;
    let scale_out = json!({"scalable_entity_name": "rule", "delta": 1});
    for (workflow, parameters) in [("heal", forced.clone()), ("scale", scale_out)] {
        let rejection = preview(&api, workflow, parameters.clone()).await.unwrap_err();
        assert!(rejection.contains("not installed"), "{rejection}");
        api.run_failing("app", workflow, parameters, "not installed").await;
    }
    api.run("app", "uninstall", json!({"ignore_failure": true})).await;
    api.run("app", "install", json!({})).await;
    api.run("app", "heal", forced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_relationship_is_established_once_and_never_unlinked_before() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let related = "rule:
    type: Resource
    relationships:
      - type: cloudify.relationships.depends_on
        target: extra
        source_interfaces:
          cloudify.interfaces.relationship_lifecycle:
            establish: &link {executor: central_deployment_agent, implementation: link.sh}
            unlink: *link
  extra: {type: Resource}";
    let files = [FILES[0], ("link.sh", "#!/bin/sh\necho \"link $(ctx operation name)\"")];
    api.deploy("app", BLUEPRINT, FILES).await;
    api.upload("related", &BLUEPRINT.replace("rule: {type: Resource}", related), &files)
        .await;
    api.run("app", "install", json!({})).await;
    let count = async |operation: &str| {
        let messages = api
            .column("/events?deployment_id=app&type=cloudify_log", "message")
            .await;
        let expected = format!("link cloudify.interfaces.relationship_lifecycle.{operation}");
        messages.iter().filter(|message| message.ends_with(&expected)).count()
    };
    let skipping = json!({"blueprint_id": "related", "skip_install": true});
    update(&api, skipping.clone()).await;
    update(&api, json!({"blueprint_id": "app"})).await;
    assert_eq!(count("unlink").await, 0);

    update(&api, skipping).await;
    api.run("app", "install", json!({})).await;
    update(&api, json!({})).await;
    update(&api, json!({})).await;
    assert_eq!(count("establish").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn previews_and_pending_changes_reach_into_components() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let parent = |child: &str| {
        let config = format!("{{blueprint: {{id: {child}, external_resource: true}}, deployment: {{id: child}}}}");
        format!(
            "node_templates: {{part: {{type: cloudify.nodes.Component, properties: {{resource_config: {config}}}}}}}"
        )
    };
    let checked = |blueprint: &str| {
        blueprint
            .replace("delete: *run", "delete: *run\n        heal: *run")
            .replace(
                "node_templates:",
                "      cloudify.interfaces.validation: {check_status: *run}\nnode_templates:",
            )
    };
    api.upload("old", &checked(BLUEPRINT), FILES).await;
    api.upload("new", &checked(&changed_blueprint()), FILES).await;
    api.upload("second", &parent("new"), &[]).await;
    api.deploy("app", &parent("old"), &[]).await;
    api.run("app", "install", json!({})).await;
    let consent = json!({"allow_reinstall": true});
    let planned = preview(&api, "heal", consent.clone()).await.unwrap();
    assert_eq!(
        entries(&planned, "possibly_affected_instances"),
        set(&["reinstall db", "reinstall rule"])
    );

    update(&api, json!({"blueprint_id": "second", "skip_reinstall": true})).await;
    let applied = async || api.instances("child", "rule").await[0]["runtime_properties"]["applied"].clone();
    assert_eq!(applied().await, "old");
    assert_eq!(
        entries(&update(&api, consent).await, "affected_instances"),
        set(&["reinstall rule"])
    );
    assert_eq!(applied().await, "new");
}
