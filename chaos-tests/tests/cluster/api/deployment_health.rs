//! A deployment is healthy only while its instances and its components run
//! (docs/applications/console.md#deployment-health).

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::json;

const SERVICES: &str = "
node_templates:
  web: &service
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        start: &run {implementation: run.sh, executor: central_deployment_agent, max_retries: 0}
        stop: *run
      backup: {run: *run}
  db: *service
";
const SCRIPT: &str = r#"#!/bin/sh
case "$(ctx workflow_id) $(ctx operation name)" in restart*start) echo 'the port is in use' >&2; exit 1 ;; esac
"#;

async fn health(api: &Api, id: &str) -> String {
    let health = api.list(&format!("/deployment-health?id={id}")).await.remove(0);
    format!("{} {}", health["status"], health["reason"]).replace('"', "")
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_instances_and_failed_restarts_are_not_healthy() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("app", SERVICES, &[("run.sh", SCRIPT)]).await;
    for (workflow, parameters, expected) in [
        ("install", json!({}), "healthy "),
        ("stop", json!({}), "stopped 2 of 2 instances"),
        (
            "execute_operation",
            json!({"operation": "backup.run"}),
            "stopped 2 of 2 instances",
        ),
        ("start", json!({"node_ids": ["db"]}), "stopped 1 of 2 instances"),
        ("reinstall", json!({}), "healthy "),
    ] {
        api.run("app", workflow, parameters).await;
        assert_eq!(health(&api, "app").await, expected, "after {workflow}");
    }
    api.run_failing("app", "restart", json!({}), "the port is in use").await;
    let failed = health(&api, "app").await;
    assert!(
        failed.starts_with("failed start failed on") && failed.contains("the port is in use"),
        "{failed}"
    );
    api.run("app", "start", json!({})).await;
    assert_eq!(health(&api, "app").await, "healthy ");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_component_fails_every_deployment_above_it() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("app", SERVICES, &[("run.sh", SCRIPT)]).await;
    for (parent, child) in [("middle", "app"), ("top", "middle")] {
        api.deploy(parent, "node_templates: {}", &[]).await;
        let dependency = json!({
            "dependency_creator": "component.part", "source_deployment": parent, "target_deployment": child,
        });
        api.send("PUT /deployments/inter-deployment-dependencies", dependency)
            .await;
    }
    api.run("app", "install", json!({})).await;
    assert_eq!(health(&api, "top").await, "healthy ");
    api.run_failing("app", "restart", json!({}), "the port is in use").await;
    for parent in ["middle", "top"] {
        let failed = health(&api, parent).await;
        assert!(
            failed.starts_with("failed the component app has failed: start failed on"),
            "{failed}"
        );
    }
}

/// Returns the IDs and statuses of a list, after checking that the stored counts agree with the assessed items.
async fn listed(api: &Api, query: &str) -> String {
    let report = api.get(&format!("/deployment-health?{query}")).await;
    let items = report["items"].as_array().unwrap();
    assert_eq!(report["metadata"]["pagination"]["total"], items.len(), "{report}");
    for item in items {
        let count = items.iter().filter(|other| other["status"] == item["status"]).count();
        assert_eq!(report["counts"][item["status"].as_str().unwrap()], count, "{report}");
    }
    let texts: Vec<String> = items
        .iter()
        .map(|item| format!("{} {}", item["id"], item["status"]))
        .collect();
    texts.join(", ").replace('"', "")
}

#[tokio::test(flavor = "multi_thread")]
async fn health_filters_and_counts_follow_every_change_and_the_viewer() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let database = test.database(1);
    api.deploy("app", "node_templates: {web: {type: cloudify.nodes.Root}}", &[])
        .await;
    api.deploy("top", "node_templates: {}", &[]).await;
    assert_eq!(listed(&api, "").await, "top healthy, app not_installed");
    api.run("app", "install", json!({})).await;
    let dependency = "INSERT INTO inter_deployment_dependencies
            (tenant_name, created_by, dependency_creator, source_row_id, target_id)
        SELECT tenant_name, created_by, 'component.part', row_id, 'app' FROM deployments WHERE id = 'top'";
    let hold = r#"INSERT INTO health.heal_records
        SELECT row_id, 'group', 'policy', 'host', '{"state": "held"}' FROM deployments WHERE id = 'app'"#;
    let release = r#"UPDATE health.heal_records SET record = '{"state": "watching"}'"#;
    let stop = r#"UPDATE node_instances SET system_properties = '{"service_state": "stopped"}'"#;
    for (change, expected) in [
        (hold, "app failed, top healthy"),
        (dependency, "app failed, top failed"),
        (release, "app healthy, top healthy"),
        (stop, "app stopped, top healthy"),
        ("UPDATE node_instances SET state = 'creating'", "app failed, top failed"),
        (
            "UPDATE deployments SET display_name = 'Zoo', visibility = 'private' WHERE id = 'app'",
            "top failed, app failed",
        ),
    ] {
        database.run(change).await.unwrap();
        assert_eq!(listed(&api, "").await, expected, "after {change}");
    }
    api.send(
        "PATCH /deployments/top",
        json!({"labels": [{"team": "a"}, {"tier": "web"}]}),
    )
    .await;
    for query in [
        "label=TEAM",
        "label=team%3Da&label=tier",
        "blueprint_id=top",
        "_search=to",
        "id=top&status=failed",
    ] {
        assert_eq!(listed(&api, query).await, "top failed", "{query}");
    }
    assert_eq!(listed(&api, "label=team%3Db").await, "");
    assert_eq!(listed(&api, "_sort=-instances").await, "app failed, top failed");
    assert_eq!(api.column("/deployment-health?_size=1&_offset=1", "id").await, ["app"]);

    // The failure of a private component must not show in another user's filters or counts.
    let password = "a long enough password";
    api.send(
        "PUT /users",
        json!({"username": "viewer", "password": password, "role": "default"}),
    )
    .await;
    api.send(
        "PUT /tenants/users",
        json!({"username": "viewer", "tenant_name": "default_tenant", "role": "viewer"}),
    )
    .await;
    let viewer = Api(api.0.clone().as_user("viewer", password));
    assert_eq!(listed(&viewer, "status=healthy").await, "top healthy");
    assert_eq!(listed(&viewer, "status=failed").await, "");

    database.run("DELETE FROM deployments WHERE id = 'app'").await.unwrap();
    assert_eq!(listed(&api, "").await, "top healthy");
}
