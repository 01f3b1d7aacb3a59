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
