//! What users do after a failure, and the slips that they make in scripts and parameters.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{Api, TestCluster, wait_for};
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
        create: {implementation: create.sh, executor: central_deployment_agent, max_retries: 0, inputs: {port: {get_input: port}}}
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
    let test = TestCluster::in_process(1).await;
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
    let test = TestCluster::in_process(1).await;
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
async fn scale_aborts_an_unfinished_modification_and_checks_the_named_instances() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    api.deploy("d", PICKY, FILES).await;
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
    let (web, other) = (api.instances("d", "web").await, api.instances("d", "other").await);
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
async fn scripts_from_other_systems_run_or_fail_with_a_reason() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let cases = [
        ("./dot.sh", "#!/bin/sh\ntrue", None),
        ("dos.sh", "\u{feff}#!/bin/sh\r\nword=a\r\n[ ${#word} = 1 ]\r\n", None),
        ("generic.py", "#!/usr/bin/env python\nprint(1)", None),
        (
            "bom.py",
            "\u{feff}from cloudify import ctx\r\nctx.logger.info('é')\r\n",
            None,
        ),
        ("caf\u{e9}.sh", "#!/bin/sh\ntrue", None),
        ("nul.sh", "#!/bin/sh\nprintf 'a\\0b' >&2; exit 1", Some("a<NUL>b")),
        ("large.sh", "#!/bin/sh\ntrue", Some("128 KiB")),
    ];
    for (number, (path, script, error)) in cases.into_iter().enumerate() {
        let input = "x".repeat(if path == "large.sh" { 200_000 } else { 1 });
        let create = json!({"implementation": path, "executor": "central_deployment_agent", "max_retries": 0, "inputs": {"data": input}});
        let body = format!(
            "node_templates: {{a: {{type: cloudify.nodes.Root, interfaces: {{cloudify.interfaces.lifecycle: {{create: {create}}}}}}}}}"
        );
        // Archives from macOS have decomposed names.
        let (id, file) = (
            format!("d{number}"),
            path.replace("./", "").replace('\u{e9}', "e\u{301}"),
        );
        api.deploy(&id, &body, &[(&file, script)]).await;
        match error {
            None => api.run(&id, "install", json!({})).await,
            Some(error) => api.run_failing(&id, "install", json!({}), error).await,
        };
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dependency_whose_target_is_a_function_protects_that_target() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    // A deployment without instances counts as installed.
    let shared = "node_templates: {}\ncapabilities: {port: {value: 80}}";
    assert_eq!(api.deploy("db", shared, &[]).await["installation_status"], "active");
    api.send("PUT /secrets/which", json!({"value": "db"})).await;
    let user = "node_templates: {a: {type: cloudify.nodes.Root}}\noutputs: {port: {value: {get_capability: [{get_secret: which}, port]}}}";
    api.deploy("shop", user, &[]).await;
    api.run("shop", "install", json!({})).await;
    assert_eq!(
        api.column("/deployments/inter-deployment-dependencies", "target_deployment_id")
            .await,
        ["db"]
    );
    assert_eq!(api.get("/deployments/db").await["labels"][0]["value"], "shop");
    api.assert_rejected(
        "DELETE /deployments/db",
        Value::Null,
        &["dependent_exists_error", "shop"],
    )
    .await;
    api.send("DELETE /deployments/shop?force=true", Value::Null).await;
    assert_eq!(api.get("/deployments/db").await["labels"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_execution_that_closes_a_dependency_cycle_fails() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    for (id, other) in [("hen", "egg"), ("egg", "hen")] {
        api.send(&format!("PUT /secrets/{id}"), json!({"value": other})).await;
        let body = format!(
            "node_templates: {{}}\ncapabilities: {{port: {{value: 80}}}}\noutputs: {{port: {{value: {{get_capability: [{{get_secret: {id}}}, port]}}}}}}"
        );
        api.deploy(id, &body, &[]).await;
    }
    api.run("hen", "install", json!({})).await;
    api.run_failing(
        "egg",
        "install",
        json!({}),
        "cyclic dependency between deployments egg and hen",
    )
    .await;
    api.run("hen", "uninstall", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_after_fail_ends_a_hung_sibling() {
    let test = TestCluster::in_process(1).await;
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
async fn untyped_parameters_of_builtin_workflows_are_converted_or_rejected() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    api.deploy("d", "node_templates: {a: {type: cloudify.nodes.Root}}", &[])
        .await;
    for (workflow, name) in [
        ("start", "run_by_dependency_order"),
        ("start", "operation_parms"),
        ("install_new_agents", "install_agent_timeout"),
    ] {
        let start = json!({"deployment_id": "d", "workflow_id": workflow, "parameters": {name: "perhaps"}});
        api.assert_rejected("POST /executions", start, &["400", name]).await;
    }
    let execution = api
        .run("d", "validate_agents", json!({"install_methods": "remote"}))
        .await;
    assert_eq!(execution["parameters"]["install_methods"], json!(["remote"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_back_a_modification_restores_runtime_properties() {
    let test = TestCluster::in_process(1).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_user_can_be_deleted_once_the_named_resources_are_gone() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    api.send(
        "PUT /users",
        json!({"username": "ada", "password": "a-long-password", "role": "sys_admin"}),
    )
    .await;
    let ada = Api(test.client(1).as_user("ada", "a-long-password"));
    ada.upload("garden", "node_templates: {}", &[]).await;
    api.assert_rejected("DELETE /users/ada", Value::Null, &["blueprints: garden"])
        .await;
    api.send("DELETE /blueprints/garden", Value::Null).await;
    api.send("DELETE /users/ada", Value::Null).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_several_concurrent_uploads_of_a_snapshot_keeps_its_archive() {
    let test = TestCluster::in_process(1).await;
    let (api, client) = (test.api(1), test.client(1));
    api.succeed(&api.send("PUT /snapshots/first", json!({})).await["id"])
        .await;
    let request = async |method, id: &str, body| {
        let path = format!("/api/v3.1/snapshots/{id}/archive");
        client
            .call_raw(method, &path, body, Duration::from_secs(120))
            .await
            .unwrap()
    };
    let archive = request("GET", "first", Bytes::new()).await.body;
    let upload = || request("PUT", "second", archive.clone());
    let responses = tokio::join!(upload(), upload(), upload());
    let mut statuses = [responses.0.status, responses.1.status, responses.2.status];
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 409, 409]);
    assert_eq!(request("GET", "second", Bytes::new()).await.body, archive);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_upload_finishes_after_its_client_disconnects() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let test = TestCluster::in_process(1).await;
    let (api, client, database) = (test.api(1), test.client(1), test.database(1));
    api.succeed(&api.send("PUT /snapshots/first", json!({})).await["id"])
        .await;
    let download = client.call_raw("GET", "/api/v3.1/snapshots/first/archive", Bytes::new(), TIMEOUT);
    let archive = download.await.unwrap().body;
    // The commit that reserves the ID waits until the table `gate` has a row.
    let delay_commit = "CREATE TABLE gate (); CREATE FUNCTION wait_for_gate() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN WHILE NOT EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER delay AFTER INSERT ON snapshots INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION wait_for_gate()";
    database.run(delay_commit).await.unwrap();
    let has_row = async |query| database.run(query).await.unwrap().pop();
    let waiting = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    tokio::select! {
        response = client.call_raw("PUT", "/api/v3.1/snapshots/second/archive", archive, TIMEOUT) => {
            panic!("the upload ended before its commit: {:?}", response.map(|response| response.status));
        }
        _ = wait_for("the commit to start", TIMEOUT, || has_row(waiting)) => {}
    }
    database.run("INSERT INTO gate DEFAULT VALUES").await.unwrap();
    let uploaded = "SELECT id FROM snapshots WHERE status = 'uploaded'";
    assert_eq!(
        wait_for("the upload to finish", TIMEOUT, || has_row(uploaded)).await,
        "second"
    );
}
