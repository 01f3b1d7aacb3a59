//! What users do after an execution has failed: resume it, uninstall, or scale again.

use conclave_chaos_tests::TestCluster;
use serde_json::{Value, json};

/// A node whose `create` succeeds only with the right input, and whose `delete` leaves a line in the log.
const PICKY: &str = "
inputs: {port: {type: integer, default: 80}}
node_templates:
  other: {type: cloudify.nodes.Root}
  web:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: create.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs: {port: {get_input: port}}
        delete: {implementation: delete.sh, executor: central_deployment_agent}
";

const FILES: &[(&str, &str)] = &[
    ("create.sh", "#!/bin/sh\n[ $port = 81 ] && [ ! -e broken ]"),
    ("delete.sh", "#!/bin/sh\necho deleting"),
];

const UPDATE: &str = "PUT /deployment-updates/d/update/initiate";

fn control(execution: &Value) -> String {
    format!("POST /executions/{}", execution["id"].as_str().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_uses_the_inputs_of_a_later_update() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("d", PICKY, FILES).await;
    let failed = api.run_failing("d", "install", json!({}), "create").await;
    let update = api
        .send(UPDATE, json!({"inputs": {"port": "81"}, "skip_reinstall": true}))
        .await;
    api.succeed(&update["execution_id"]).await;
    assert_eq!(api.get("/deployments/d").await["inputs"]["port"], 81);
    api.send(&control(&failed), json!({"action": "resume"})).await;
    api.succeed(&failed["id"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_install_cannot_resume_after_an_uninstall() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("d", PICKY, FILES).await;
    let failed = api.run_failing("d", "install", json!({}), "create").await;
    let uninstall = api.run("d", "uninstall", json!({})).await;
    api.assert_rejected(
        &control(&failed),
        json!({"action": "resume"}),
        &[uninstall["id"].as_str().unwrap()],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_update_can_resume_only_until_another_one_changes_the_deployment() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let blueprint = PICKY.replace("default: 80}", "default: 81}, note: {default: old}");
    api.deploy("d", &blueprint, FILES).await;
    api.run("d", "install", json!({})).await;
    let with_database = format!("{blueprint}  database: {{type: cloudify.nodes.Root}}\n");
    api.upload("with-database", &with_database, FILES).await;

    let resume = json!({"action": "resume"});
    for later in [
        json!({"blueprint_id": "with-database"}),
        json!({"inputs": {"note": "new"}}),
    ] {
        let update = api
            .send(UPDATE, json!({"inputs": {"port": 80}, "allow_reinstall": true}))
            .await;
        let failed = api.finish(&update["execution_id"]).await;
        api.send(&control(&failed), resume.clone()).await;
        let repeated = api.finish(&failed["id"]).await;
        assert!(repeated["error"].as_str().unwrap().contains("create"), "{repeated}");

        api.succeed(&api.send(UPDATE, later).await["execution_id"]).await;
        api.assert_rejected(&control(&failed), resume.clone(), &["Start a new update"])
            .await;
        assert_eq!(api.instances("d", "database").await.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scale_aborts_an_unfinished_modification_and_checks_the_named_instances() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("d", PICKY, FILES).await;
    api.run("d", "install", json!({"node_ids": ["other"]})).await;
    let unfinished = json!({"scalable_entity_name": "web", "delta": 1, "rollback_if_failed": false});
    api.run_failing("d", "scale", unfinished, "create").await;
    api.run_failing(
        "d",
        "scale",
        json!({"scalable_entity_name": "other", "delta": 1}),
        "abort_started",
    )
    .await;
    let aborting = api
        .run(
            "d",
            "scale",
            json!({"scalable_entity_name": "other", "delta": 1, "abort_started": true}),
        )
        .await;
    assert!(api.log(&aborting).await.contains("deleting"));
    let web = api.instances("d", "web").await;
    let other = api.instances("d", "other").await;
    assert_eq!((web.len(), other.len(), &other[1]["state"]), (1, 2, &json!("started")));

    let scale_in = |key: &str, ids: Value| json!({"scalable_entity_name": "other", "delta": -1, key: ids});
    api.run_failing(
        "d",
        "scale",
        scale_in("include_instances", json!([web[0]["id"]])),
        "belongs to web",
    )
    .await;
    api.run_failing(
        "d",
        "scale",
        scale_in("exclude_instances", json!([other[0]["id"], other[1]["id"]])),
        "only 1 would remain",
    )
    .await;
    api.run("d", "scale", scale_in("include_instances", other[0]["id"].clone()))
        .await;
    assert_eq!(
        api.column("/node-instances?node_id=other", "id").await,
        [other[1]["id"].as_str().unwrap()]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_after_fail_ends_a_hung_sibling() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let node = |script| {
        json!({"type": "cloudify.nodes.Root", "interfaces": {"cloudify.interfaces.lifecycle": {
            "create": {"implementation": script, "executor": "central_deployment_agent", "max_retries": 0},
        }}})
    };
    let body = format!(
        "node_templates: {}",
        json!({"fails": node("fail.sh"), "hangs": node("hang.sh")})
    );
    let files = [
        ("fail.sh", "#!/bin/sh\nuntil [ -e hanging ]; do sleep 0.1; done; false"),
        ("hang.sh", "#!/bin/sh\ntouch hanging; exec sleep 3600"),
    ];
    api.deploy("d", &body, &files).await;
    let start = json!({"deployment_id": "d", "workflow_id": "install", "wait_after_fail": 0});
    let ended = api.finish(&api.send("POST /executions", start).await["id"]).await;
    assert_eq!(ended["status"], "failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_back_a_modification_restores_runtime_properties() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("d", "node_templates: {a: {type: cloudify.nodes.Root}}", &[])
        .await;
    let start = json!({"deployment_id": "d", "nodes": {"a": {"instances": 2}}});
    let modification = api.send("POST /deployment-modifications", start).await;
    let instance = api.instances("d", "a").await.remove(0);
    let patch = json!({"version": instance["version"], "runtime_properties": {"peers": 2}});
    api.send(
        &format!("PATCH /node-instances/{}", instance["id"].as_str().unwrap()),
        patch,
    )
    .await;
    let rollback = format!(
        "POST /deployment-modifications/{}/rollback",
        modification["id"].as_str().unwrap()
    );
    api.send(&rollback, json!({})).await;
    assert_eq!(api.instances("d", "a").await[0]["runtime_properties"], json!({}));
}
