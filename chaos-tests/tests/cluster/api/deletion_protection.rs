//! Deletion protection (docs/applications/organizing.md#deletion-protection).

use conclave_chaos_tests::{Api, Cfy, TestCluster, wait_for};
use serde_json::{Value, json};

use super::composition::{TIMEOUT, deployments};

const REFUSAL: &str = "deployment shop has deletion protection";
const SHOP: &str = r##"
inputs: {size: {default: 1}}
node_types:
  Sized: {derived_from: cloudify.nodes.Root, properties: {size: {}}}
node_templates:
  db:
    type: Sized
    properties: {size: {get_input: size}}
    capabilities: {scalable: {properties: {default_instances: 2}}}
    interfaces:
      cloudify.interfaces.validation:
        check_status: {executor: central_deployment_agent, implementation: "#!/bin/sh\nexit 1"}
      cloudify.interfaces.lifecycle:
        delete: {executor: central_deployment_agent, implementation: "#!/bin/sh\necho deleting the data"}
"##;

async fn protect(api: &Api, deployment: &str) {
    let mut labels = api.get(&format!("/deployments/{deployment}")).await["labels"].take();
    let pairs = labels.as_array_mut().unwrap().iter();
    let pairs = pairs.map(|label| json!({"key": label["key"], "value": label["value"]}));
    let labels = Vec::from_iter(pairs.chain([json!({"csys-deletion-protection": "true"})]));
    api.send(&format!("PATCH /deployments/{deployment}"), json!({"labels": labels}))
        .await;
}

async fn assert_intact(api: &Api) {
    let states = api.column("/node-instances?deployment_id=shop", "state").await;
    assert_eq!(states, ["started", "started"]);
    assert!(!api.get("/events").await.to_string().contains("deleting the data"));
}

/// Every built-in workflow is listed here, so that a new one must be classified.
#[tokio::test(flavor = "multi_thread")]
async fn no_workflow_or_request_removes_anything_from_a_protected_deployment() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("environment", "node_templates: {}", &[]).await;
    let shop = format!("{SHOP}labels: {{csys-obj-parent: {{values: [environment]}}}}");
    let deployment = api.deploy("shop", &shop, &[]).await;
    api.run("shop", "install", json!({})).await;
    protect(&api, "shop").await;

    let delete = json!({"operation": "cloudify.interfaces.lifecycle.delete"});
    let removing = [
        ("heal", json!({"allow_reinstall": true})),
        ("heal", json!({"force_reinstall": true})),
        ("scale", json!({"scalable_entity_name": "db", "delta": -1})),
        ("rollback", json!({"full_rollback": true})),
        ("execute_operation", delete),
    ];
    let rejected = ["uninstall", "reinstall"];
    let harmless = "install start stop restart pull check_status check_drift validate_agents install_new_agents";
    for workflow in deployment["workflows"].as_array().unwrap() {
        let name = workflow["name"].as_str().unwrap();
        let is_known = removing.iter().any(|(known, _)| *known == name) || rejected.contains(&name);
        assert!(is_known || harmless.split(' ').any(|known| known == name), "{name}");
    }
    for (workflow, parameters) in removing {
        api.run_failing("shop", workflow, parameters, REFUSAL).await;
    }
    let expected = ["400", "deletion_protected_error", REFUSAL];
    for workflow in rejected {
        let start = json!({"deployment_id": "shop", "workflow_id": workflow, "force": true});
        api.assert_rejected("POST /executions", start, &expected).await;
    }
    api.send("PUT /deployment-groups/all", json!({"deployment_ids": ["shop"]}))
        .await;
    for (request, body) in [
        (
            "POST /deployment-updates/shop/update/initiate",
            json!({"inputs": {"size": 2}, "allow_reinstall": true}),
        ),
        ("DELETE /deployments/shop?force=true", Value::Null),
        ("DELETE /deployments/environment?force=true&recursive=true", Value::Null),
        (
            "DELETE /deployment-groups/all?delete_deployments=true&force=true",
            Value::Null,
        ),
    ] {
        api.assert_rejected(request, body, &expected).await;
    }
    let scale_in = json!({"deployment_id": "shop", "nodes": {"db": {"instances": 1}}, "context": {}});
    let modification = api.send("POST /deployment-modifications", scale_in).await;
    let end = format!(
        "POST /deployment-modifications/{}",
        modification["id"].as_str().unwrap()
    );
    api.assert_rejected(&format!("{end}/finish"), json!({}), &expected)
        .await;
    api.send(&format!("{end}/rollback"), json!({})).await;
    api.run_failing("environment", "uninstall", json!({"recursive": true}), REFUSAL)
        .await;

    // Groups, schedules and policies create their executions without the early check of a request.
    let group = json!({
        "deployment_group_id": "all",
        "workflow_id": "uninstall",
        "default_parameters": {"ignore_failure": true},
    });
    api.send("POST /execution-groups", group).await;
    let schedule = json!({"workflow_id": "uninstall", "since": "2020-01-01T00:00:00.000Z", "recurrence": "1 seconds"});
    api.send("PUT /execution-schedules/purge?deployment_id=shop", schedule)
        .await;
    wait_for("both uninstalls to fail", TIMEOUT, || async {
        let failed = "/executions?deployment_id=shop&workflow_id=uninstall&status=failed";
        let errors = api.column(failed, "error").await;
        assert!(errors.iter().all(|error| error.contains(REFUSAL)), "{errors:?}");
        (errors.len() >= 2).then_some(())
    })
    .await;
    api.send("DELETE /execution-schedules/purge?deployment_id=shop", Value::Null)
        .await;
    assert_intact(&api).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cfy_turns_the_protection_on_and_off() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("shop", "node_templates: {}", &[]).await;
    let cfy = Cfy::admin(&test, "cfy", 1);
    cfy.assert_output(
        &["deployments", "labels", "add", "csys-deletion-protection:true", "shop"],
        &[],
    );
    cfy.assert_output(&["deployments", "labels", "add", "team:search", "shop"], &[]);
    cfy.assert_output(&["deployments", "labels", "delete", "team", "shop"], &[]);
    cfy.assert_fails(&["deployments", "delete", "shop", "--force"], REFUSAL);
    cfy.assert_output(
        &["deployments", "labels", "delete", "csys-deletion-protection", "shop"],
        &[],
    );
    api.send("DELETE /deployments/shop", Value::Null).await;
}

async fn assert_still_protected(api: &Api, change: &str) {
    let listed = api.list("/deployments?id=shop").await;
    let labels = listed[0]["labels"].to_string();
    assert_eq!(
        labels.matches("csys-deletion-protection").count(),
        1,
        "{change}: {labels}"
    );
    assert!(!labels.contains("csys-protection-marker"), "{change}: {labels}");
    api.assert_rejected("DELETE /deployments/shop?force=true", Value::Null, &[REFUSAL])
        .await;
}

async fn update(api: &Api, deployment: &str, body: Value) {
    let request = format!("POST /deployment-updates/{deployment}/update/initiate");
    let started = api.send(&request, body).await;
    api.succeed(&started["execution_id"]).await;
}

/// Takes every path that changes a deployment's labels: its own list, its groups, its blueprint, its consumers and its
/// component. Other tests take the rollback of an update, and the console's form.
#[tokio::test(flavor = "multi_thread")]
async fn no_change_of_labels_ends_the_protection_without_naming_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let plain = "node_templates: {}\ncapabilities: {port: {value: 80}}\n";
    api.upload("plain", plain, &[]).await;
    let labelled = format!("{plain}labels: {{csys-deletion-protection: {{values: ['true']}}}}");
    api.deploy("shop", &labelled, &[]).await;
    let consumer = "node_templates: {}\noutputs: {port: {value: {get_capability: [shop, port]}}}";
    api.upload("consumer", consumer, &[]).await;

    let protection = json!([{"csys-deletion-protection": "true"}]);
    let protected_group = json!({"deployment_ids": ["shop"], "labels": protection});
    let labels_as_read = json!([{"csys-deletion-protection": "true"}, {"csys-protection-marker": "true"}]);
    for (request, body) in [
        ("PATCH /deployments/shop", json!({"labels": []})),
        ("PATCH /deployments/shop", json!({"labels": [{"env": "prod"}]})),
        // A script sets its usual labels again, so that only the protection is missing.
        ("PATCH /deployments/shop", json!({"labels": [{"env": "prod"}]})),
        ("PATCH /deployments/shop", json!({"labels": labels_as_read})),
        ("PATCH /deployments/shop", json!({"display_name": "Shop"})),
        ("PATCH /deployments/shop", json!({"deletion_protection": true})),
        ("PUT /deployment-groups/freeze", protected_group.clone()),
        ("PUT /deployment-groups/freeze", json!({"labels": []})),
        (
            "PUT /deployment-groups/freeze",
            json!({"labels": [{"csys-protection-marker": "true"}]}),
        ),
        ("PUT /deployment-groups/freeze", protected_group.clone()),
        ("PUT /deployment-groups/freeze", json!({"deployment_ids": []})),
        ("PUT /deployment-groups/freeze", protected_group.clone()),
        (
            "PATCH /deployment-groups/freeze",
            json!({"remove": {"deployment_ids": ["shop"]}}),
        ),
        ("PUT /deployment-groups/freeze", protected_group),
        ("DELETE /deployment-groups/freeze", Value::Null),
        ("PUT /deployments/consumer", json!({"blueprint_id": "consumer"})),
        ("DELETE /deployments/consumer", Value::Null),
    ] {
        let change = format!("{request} {body}");
        api.send(request, body).await;
        assert_still_protected(&api, &change).await;
    }
    update(&api, "shop", json!({"blueprint_id": "plain"})).await;
    assert_still_protected(&api, "an update to a blueprint without the label").await;
    api.send("PATCH /deployments/shop", json!({"deletion_protection": false}))
        .await;
    api.send("DELETE /deployments/shop", Value::Null).await;

    let parent = "
inputs: {labels: {default: [{csys-deletion-protection: 'true'}]}}
node_templates:
  child:
    type: cloudify.nodes.Component
    properties:
      resource_config:
        blueprint: {id: plain, external_resource: true}
        deployment: {id: shop, labels: {get_input: labels}}
";
    api.deploy("parent", parent, &[]).await;
    api.run("parent", "install", json!({})).await;
    update(&api, "parent", json!({"inputs": {"labels": [{"team": "search"}]}})).await;
    assert!(
        api.get("/deployments/shop").await["labels"]
            .to_string()
            .contains("search")
    );
    assert_still_protected(&api, "a component's new labels").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_protection_covers_a_component_from_either_side() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("shop", SHOP, &[]).await;
    let parent = "
node_templates:
  child:
    type: cloudify.nodes.Component
    properties: {resource_config: {blueprint: {id: shop, external_resource: true}, deployment: {id: shop}}}
";
    api.deploy("parent", parent, &[]).await;
    api.run("parent", "install", json!({})).await;

    protect(&api, "parent").await;
    let inherited = "deployment parent has deletion protection";
    api.assert_rejected("DELETE /deployments/shop?force=true", Value::Null, &[inherited])
        .await;
    api.run("parent", "restart", json!({})).await;
    api.send("PATCH /deployments/parent", json!({"deletion_protection": false}))
        .await;

    protect(&api, "shop").await;
    api.run_failing("parent", "uninstall", json!({"ignore_failure": true}), REFUSAL)
        .await;
    assert_eq!(api.instances("parent", "child").await[0]["state"], "started");
    assert_eq!(deployments(&api).await, ["parent", "shop"]);
    assert_intact(&api).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_protection_that_is_set_during_an_update_stops_it_and_survives_the_rollback() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let gate = test.dir().join("gate");
    api.deploy("shop", SHOP, &[]).await;
    api.run("shop", "install", json!({})).await;
    let replacement = format!(
        "node_templates:
  new:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          implementation: \"#!/bin/sh\\nuntil [ -e {} ]; do sleep 0.1; done\"
",
        gate.display()
    );
    api.upload("replacement", &replacement, &[]).await;
    let body = json!({"blueprint_id": "replacement", "install_first": true});
    let update = api.send("POST /deployment-updates/shop/update/initiate", body).await;
    wait_for("the new instance", TIMEOUT, || async {
        api.instances("shop", "new").await.pop()
    })
    .await;
    protect(&api, "shop").await;
    std::fs::write(gate, "").unwrap();

    let failed = api.finish(&update["execution_id"]).await;
    assert!(
        failed["error"].as_str().unwrap_or_default().contains(REFUSAL),
        "{failed}"
    );
    assert_intact(&api).await;
    api.assert_rejected("DELETE /deployments/shop?force=true", Value::Null, &[REFUSAL])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_install_runs_no_delete_with_or_without_the_protection() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let blueprint = "
node_templates:
  db:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent, max_retries: 0}
        delete: {implementation: delete.sh, executor: central_deployment_agent}
";
    for (deployment, is_protected) in [("unprotected", false), ("protected", true)] {
        let repaired = test.dir().join(format!("{deployment}-repaired"));
        let create = format!("#!/bin/sh\n[ -e {} ]", repaired.display());
        let files = [
            ("create.sh", create.as_str()),
            ("delete.sh", "#!/bin/sh\necho deleting the data"),
        ];
        api.deploy(deployment, blueprint, &files).await;
        let install = api.run_failing(deployment, "install", json!({}), "create").await;
        if is_protected {
            protect(&api, deployment).await;
        }

        std::fs::write(repaired, "").unwrap();
        let request = format!("POST /executions/{}", install["id"].as_str().unwrap());
        api.send(&request, json!({"action": "resume"})).await;
        api.succeed(&install["id"]).await;
        assert_eq!(api.instances(deployment, "db").await[0]["state"], "started");
        let log = api.log(&install).await;
        assert!(!log.contains("deleting the data"), "{deployment}: {log}");
    }
}
