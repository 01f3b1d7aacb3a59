//! Stored previews, and approvals by a second user (docs/applications/approvals.md).

use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Api, Cfy, TestCluster, wait_for};
use serde_json::{Map, Value, json};

use super::every_route::member;
use super::rollouts::{SERVICE, install};
use super::webhooks::allow_receiver;

const TIMEOUT: Duration = Duration::from_secs(120);
const TENANT: &str = "default_tenant";
const UPDATE: &str = "POST /deployment-updates/shop/update/initiate";
const WAITING: &str = "/executions?status_display=waiting_for_approval";

fn release(name: &str) -> Value {
    json!({"inputs": {"release": name}})
}

fn action(execution: &Value, name: &str) -> String {
    format!("POST /executions/{}{name}", execution.as_str().unwrap())
}

async fn require_approval(api: &Api, deployment: &str) {
    let labels = json!({"labels": [{"csys-requires-approval": "true"}]});
    api.send(&format!("PATCH /deployments/{deployment}"), labels).await;
}

async fn approval(api: &Api, execution: &Value) -> Value {
    api.get(&format!("/executions/{}/approval", execution.as_str().unwrap()))
        .await
}

/// Waits until exactly one execution of the deployment waits for approval, and returns its ID.
async fn only_request(api: &Api, deployment: &str) -> Value {
    let path = format!("{WAITING}&deployment_id={deployment}");
    let waiting = wait_for(&path, TIMEOUT, || async {
        Some(api.list(&path).await).filter(|waiting| !waiting.is_empty())
    })
    .await;
    assert_eq!(waiting.len(), 1, "{waiting:?}");
    waiting[0]["id"].clone()
}

async fn current_release(api: &Api) -> Value {
    api.get("/deployments/shop").await["inputs"]["release"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_preview_runs_exactly_its_plan_or_is_refused() {
    let test = TestCluster::in_process(1).await;
    let admin = test.api(1);
    let viewer = member(&test, TENANT, "viewer").await;
    admin.upload("service", SERVICE, &[]).await;
    install(&admin, "shop").await;
    let larger = format!("{SERVICE}  cache: {{type: Server, properties: {{release: a}}}}\n");
    admin.upload("next", &larger, &[("notes.txt", "first")]).await;
    let preview = async || {
        let request = json!({"preview": true, "blueprint_id": "next", "inputs": {"release": "v2"}});
        let id = viewer.send(UPDATE, request).await["id"].take();
        format!("/deployment-updates/{}", id.as_str().unwrap())
    };
    let assert_outdated = async |preview: &str, reason: &str| {
        admin
            .assert_rejected(&format!("POST {preview}/apply"), json!({}), &["409", reason])
            .await;
    };

    let replaced = preview().await;
    assert_eq!(admin.get(&replaced).await["affected_instances"][0]["node_id"], "server");
    let changed_code = admin.get(&replaced).await["changed_code"].to_string();
    assert!(changed_code.contains("File notes.txt changes"), "{changed_code}");
    viewer.assert_rejected(UPDATE, release("v2"), &["403"]).await;
    viewer
        .assert_rejected(&format!("POST {replaced}/apply"), json!({}), &["403"])
        .await;
    admin.send("DELETE /blueprints/next", Value::Null).await;
    admin.upload("next", &larger, &[("notes.txt", "second")]).await;
    assert_outdated(&replaced, "blueprint has been replaced").await;

    let before_scaling = preview().await;
    let scale_out = json!({"scalable_entity_name": "server", "delta": 1});
    admin.run("shop", "scale", scale_out).await;
    assert_outdated(&before_scaling, "instances have changed").await;
    assert_eq!(current_release(&admin).await, "v1");

    let (applied, overtaken) = (preview().await, preview().await);
    admin.run("shop", "check_status", json!({})).await;
    let apply = format!("POST {applied}/apply");
    let (first, second) = tokio::join!(admin.send(&apply, json!({})), admin.send(&apply, json!({})));
    assert_eq!(first["id"], second["id"]);
    admin.succeed(&first["execution_id"]).await;
    assert_eq!(current_release(&admin).await, "v2");
    assert_eq!(admin.instances("shop", "cache").await.len(), 1);
    assert_outdated(&overtaken, "inputs or plugins have changed").await;
    let not_a_preview = format!("POST /deployment-updates/{}/apply", first["id"].as_str().unwrap());
    admin.assert_rejected(&not_a_preview, json!({}), &["400"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_waits_until_another_permitted_user_decides() {
    let test = TestCluster::in_process_with(1, allow_receiver(Map::new())).await;
    let requester = test.api(1);
    let approver = member(&test, TENANT, "user").await;
    let operator = member(&test, TENANT, "operations").await;
    let receiver = Receiver::start();
    requester
        .send("PUT /webhooks/chat", json!({"url": receiver.url("")}))
        .await;
    requester.upload("service", SERVICE, &[]).await;
    install(&requester, "shop").await;
    require_approval(&requester, "shop").await;

    let id = requester.send(UPDATE, release("v2")).await["execution_id"].take();
    let announced = receiver.wait_for("is waiting for approval").await.json();
    assert_eq!(
        [&announced["type"], &announced["execution_id"]],
        [&json!("execution.approval_requested"), &id]
    );
    let cfy = Cfy::admin(&test, "cfy", 1);
    cfy.assert_output(&["executions", "list", "-d", "shop"], &["waiting_for_approval"]);
    let shown = approval(&operator, &id).await;
    assert_eq!(shown["preview"]["affected_instances"][0]["action"], "update", "{shown}");
    requester
        .assert_rejected(UPDATE, release("v2"), &["already waiting"])
        .await;
    // The request keeps no harmless workflow from running.
    requester.run("shop", "check_status", json!({})).await;

    let token = json!({"tenant_name": TENANT, "role": "manager"});
    let token = requester.send("POST /tokens", token).await;
    let own_token = Api(requester.0.clone().with_token(token["value"].as_str().unwrap()));
    for denied in [&requester, &own_token, &operator] {
        denied
            .assert_rejected(&action(&id, "/approve"), json!({}), &["403"])
            .await;
    }
    assert_eq!(current_release(&requester).await, "v1");
    for _ in 0..2 {
        approver
            .send(&action(&id, "/approve"), json!({"comment": "CHG-7"}))
            .await;
    }
    approver
        .assert_rejected(&action(&id, "/reject"), json!({}), &["409"])
        .await;
    requester.succeed(&id).await;
    assert_eq!(current_release(&requester).await, "v2");
    let entries = requester.list("/audit?size=1000").await;
    let is_complete = |entry: &Value| {
        let text = entry.to_string();
        [
            "approve execution",
            "default_tenant-user",
            r#""requested_by":["admin"]"#,
            "CHG-7",
        ]
        .iter()
        .all(|part| text.contains(part))
    };
    assert!(entries.iter().any(is_complete), "{entries:?}");

    let id = requester.send(UPDATE, release("v3")).await["execution_id"].take();
    approver
        .send(&action(&id, "/reject"), json!({"comment": "not today"}))
        .await;
    let rejected = requester.finish(&id).await;
    assert!(rejected["error"].as_str().unwrap().contains("not today"), "{rejected}");
    // Nobody can revive another user's request in order to approve it.
    approver.send(&action(&id, ""), json!({"action": "resume"})).await;
    approver
        .assert_rejected(&action(&id, "/approve"), json!({}), &["403"])
        .await;
    approver.send(&action(&id, ""), json!({"action": "cancel"})).await;
    requester.send(&action(&id, ""), json!({"action": "resume"})).await;
    assert_eq!(only_request(&requester, "shop").await, id);

    // An approval is for the plan that was shown.
    let scale_out = json!({"scalable_entity_name": "server", "delta": 1});
    requester.run("shop", "scale", scale_out).await;
    approver.send(&action(&id, "/approve"), json!({})).await;
    let outdated = requester.finish(&id).await;
    assert!(
        outdated["error"].as_str().unwrap().contains("instances have changed"),
        "{outdated}"
    );
    assert_eq!(current_release(&requester).await, "v2");

    let (is_deleted, advice) = cfy.run(&["deployments", "labels", "delete", "csys-requires-approval", "shop"]);
    assert!(!is_deleted, "{advice}");
    cfy.follow_advice(&advice, test.dir());
    let id = only_request(&requester, "shop").await;
    approver.send(&action(&id, "/approve"), json!({})).await;
    requester.succeed(&id).await;
    requester.run("shop", "uninstall", json!({})).await;
}

/// Every built-in workflow is listed here, so that a new one must be classified.
#[tokio::test(flavor = "multi_thread")]
async fn a_requester_cannot_get_around_an_approval() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let approver = member(&test, TENANT, "user").await;
    api.upload("service", SERVICE, &[]).await;
    api.deploy("environment", "node_templates: {}", &[]).await;
    install(&api, "shop").await;
    let earlier = json!({"workflow_id": "uninstall", "deployment_ids": ["shop"], "concurrency": 0});
    let earlier = api.send("POST /execution-groups", earlier).await;
    let labels = json!([{"csys-requires-approval": "true"}, {"csys-obj-parent": "environment"}]);
    api.send(
        "PUT /deployment-groups/all",
        json!({"deployment_ids": ["shop"], "labels": labels}),
    )
    .await;
    let assert_waits = async |deployment: &str| {
        let id = only_request(&api, deployment).await;
        api.send(&action(&id, ""), json!({"action": "cancel"})).await;
        assert_eq!(approval(&api, &id).await["state"], "withdrawn");
        approver
            .assert_rejected(&action(&id, "/approve"), json!({}), &["409"])
            .await;
    };
    let continuation = format!("PATCH /execution-groups/{}", earlier["id"].as_str().unwrap());
    api.send(&continuation, json!({"concurrency": 1})).await;
    assert_waits("shop").await;

    let waiting = [
        ("uninstall", json!({})),
        ("reinstall", json!({})),
        ("rollback", json!({"full_rollback": true})),
        ("heal", json!({"force_reinstall": true})),
        ("scale", json!({"scalable_entity_name": "server", "delta": "-1"})),
        (
            "execute_operation",
            json!({"operation": "cloudify.interfaces.lifecycle.delete"}),
        ),
        (
            "execute_operation",
            json!({"operation": "cloudify.interfaces.lifecycle.update", "operation_kwargs": {"script_path": "a.sh"}}),
        ),
        ("start", json!({"operation_parms": {"script_path": "a.sh"}})),
    ];
    let harmless = "install stop start restart pull check_status check_drift validate_agents install_new_agents";
    for workflow in api.get("/deployments/shop").await["workflows"].as_array().unwrap() {
        let name = workflow["name"].as_str().unwrap();
        let mut known = harmless.split(' ').chain(waiting.iter().map(|(name, _)| *name));
        assert!(known.any(|known| known == name), "{name}");
    }
    for (workflow, parameters) in waiting {
        let forced = json!({"deployment_id": "shop", "workflow_id": workflow, "parameters": parameters, "force": true});
        api.send("POST /executions", forced).await;
        assert_waits("shop").await;
    }
    for workflow in harmless.split(' ') {
        api.run("shop", workflow, json!({})).await;
    }
    api.run("shop", "heal", json!({"allow_reinstall": false})).await;
    let dry_run = json!({"deployment_id": "shop", "workflow_id": "uninstall", "dry_run": true});
    api.succeed(&api.send("POST /executions", dry_run).await["id"]).await;

    api.send(
        "PUT /deployment-groups/all",
        json!({"labels": [{"csys-obj-parent": "environment"}]}),
    )
    .await;
    let group_update = json!({
        "workflow_id": "csys_update_deployment", "deployment_group_id": "all", "default_parameters": release("v2"),
    });
    api.send("POST /execution-groups", group_update).await;
    assert_waits("shop").await;
    let recursive = api.start("environment", "uninstall", json!({"recursive": true})).await;
    assert_waits("shop").await;
    assert_eq!(api.finish(&recursive["id"]).await["status"], "failed");
    // The child's request belongs to the user who has resumed its parent.
    approver
        .send(&action(&recursive["id"], ""), json!({"action": "resume"}))
        .await;
    let id = only_request(&api, "shop").await;
    approver
        .assert_rejected(&action(&id, "/approve"), json!({}), &["403"])
        .await;
    api.send(&action(&id, ""), json!({"action": "cancel"})).await;
    api.finish(&recursive["id"]).await;

    let path = "/execution-schedules/purge?deployment_id=shop";
    let schedule = json!({"workflow_id": "uninstall", "since": "2020-01-01T00:00:00.000Z", "recurrence": "1 seconds"});
    approver.send(&format!("PUT {path}"), schedule).await;
    let id = only_request(&api, "shop").await;
    approver
        .assert_rejected(&action(&id, "/approve"), json!({}), &["403"])
        .await;
    api.assert_rejected(&format!("PATCH {path}"), json!({"workflow_id": "reinstall"}), &["403"])
        .await;
    api.send(&format!("DELETE {path}"), Value::Null).await;
    api.send(&action(&id, ""), json!({"action": "cancel"})).await;

    let with_label = |label: Value| json!({"labels": [{"csys-requires-approval": "true"}, label]});
    let instance = api.column("/node-instances?deployment_id=shop", "id").await.remove(0);
    let forget = format!("PATCH /node-instances/{instance}?force=true");
    let scale_in = json!({"deployment_id": "shop", "nodes": {"server": {"instances": 0}}, "context": {}});
    let modification = api.send("POST /deployment-modifications", scale_in).await;
    let finish = format!(
        "POST /deployment-modifications/{}/finish",
        modification["id"].as_str().unwrap()
    );
    for (request, body) in [
        ("PATCH /deployments/shop", json!({"labels": []})),
        (
            "PATCH /deployments/shop",
            with_label(json!({"csys-allow-reinstall": "all"})),
        ),
        (
            "PUT /deployment-groups/all",
            with_label(json!({"csys-update-batch": "100%"})),
        ),
        (forget.as_str(), json!({"state": "deleted", "version": 1})),
        ("DELETE /deployments/shop?force=true", Value::Null),
        ("DELETE /deployments/environment?force=true&recursive=true", Value::Null),
        (
            "DELETE /deployment-groups/all?delete_deployments=true&force=true",
            Value::Null,
        ),
        (finish.as_str(), json!({})),
    ] {
        api.assert_rejected(request, body, &["403", "second user"]).await;
    }
    assert_eq!(
        api.column("/node-instances?deployment_id=shop", "state").await,
        ["started"]
    );
    assert!(!api.get("/events").await.to_string().contains("deleting the data"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_label_covers_components_and_an_approval_covers_no_label_further_down() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let approver = member(&test, TENANT, "user").await;
    api.upload("service", SERVICE, &[]).await;
    let component = |id: &str, labels: Value| {
        let config = json!({
            "blueprint": {"id": "service", "external_resource": true},
            "deployment": {"id": id, "labels": labels},
        });
        format!("  {id}: {{type: cloudify.nodes.Component, properties: {{resource_config: {config}}}}}\n")
    };
    let plain = component("plain", json!([]));
    let labelled = component("labelled", json!([{"csys-requires-approval": "true"}]));
    api.deploy("parent", &format!("node_templates:\n{plain}{labelled}"), &[])
        .await;
    require_approval(&api, "parent").await;
    api.run("parent", "install", json!({})).await;

    let direct = json!({"deployment_id": "plain", "workflow_id": "uninstall", "force": true});
    let direct = api.send("POST /executions", direct).await;
    assert_eq!(direct["status_display"], "waiting_for_approval");
    api.send(&action(&direct["id"], ""), json!({"action": "cancel"})).await;
    let instance = api.instances("parent", "plain").await.remove(0);
    let creator = format!("component.{}", instance["id"].as_str().unwrap());
    let detach = json!({"dependency_creator": creator, "source_deployment": "parent", "target_deployment": "plain"});
    api.assert_rejected("DELETE /deployments/inter-deployment-dependencies", detach, &["403"])
        .await;

    let uninstall = api.start("parent", "uninstall", json!({})).await["id"].take();
    let shown = approval(&approver, &uninstall).await;
    assert!(
        shown["preview"].to_string().contains(r#""deployment_id":"plain""#),
        "{shown}"
    );
    approver.send(&action(&uninstall, "/approve"), json!({})).await;
    let of_child = only_request(&api, "labelled").await;
    approver.send(&action(&of_child, "/approve"), json!({})).await;
    api.succeed(&uninstall).await;
    assert_eq!(api.column("/deployments", "id").await, ["parent"]);
}
