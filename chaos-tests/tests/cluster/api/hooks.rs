//! Event hooks (docs/applications/automation.md#event-hooks).

use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, wait_for};
use serde_json::{Map, Value, json};

const FAILING: &str = "
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        stop: {implementation: fail.sh, executor: central_deployment_agent, max_retries: 0}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_function_runs_when_an_execution_starts_and_ends() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("hooks.conf");
    std::fs::write(&file, "").unwrap();
    let config = Map::from_iter([("workflows".to_owned(), json!({"hooks_file": file}))]);
    let test = TestCluster::standalone_with(config).await;
    let api = test.api(1);
    Cfy::admin(&test, "user", 1).upload_plugin(&test.dir().join("plugin"));
    api.deploy("d", FAILING, &[("fail.sh", "#!/bin/sh\nfalse")]).await;

    let implementation = "conclave-test-plugin.conclave_test_plugin.hooks.record";
    let hook = |event| json!({"event_type": event, "implementation": implementation, "inputs": {"prefix": "saw"}});
    let hooks = ["workflow_started", "workflow_succeeded", "workflow_failed"].map(hook);
    std::fs::write(&file, json!({"hooks": hooks}).to_string()).unwrap();
    let install = api.run("d", "install", json!({})).await;
    let stop = api.run_failing("d", "stop", json!({}), "stop").await;
    for (key, execution) in [
        ("install-workflow_started", &install),
        ("install-workflow_succeeded", &install),
        ("stop-workflow_failed", &stop),
    ] {
        let request = format!("GET /secrets/saw-{key}");
        let recorded = wait_for(key, Duration::from_secs(240), || async {
            api.try_send(&request, Value::Null).await.ok()
        });
        assert_eq!(recorded.await["value"], execution["id"]);
    }

    // The cleanup removes a deleted tenant's directory for hooks. It keeps the other one, in which a hook may be
    // running.
    let tenants = test.cluster.layout().node(1).data_dir().join("operations/deployments");
    let orphan = tenants.join("deleted_tenant/__system__");
    std::fs::create_dir_all(&orphan).unwrap();
    for (request, directory) in [
        ("DELETE /deployments/d?force=true", tenants.join("default_tenant/d")),
        ("DELETE /blueprints/d", orphan),
    ] {
        api.send(request, Value::Null).await;
        let is_removed = || async { (!directory.exists()).then_some(()) };
        wait_for(request, Duration::from_secs(240), is_removed).await;
    }
    assert!(tenants.join("default_tenant/__system__/operations.log").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_events_are_queued_once_the_settings_command_returns() {
    let test = TestCluster::one_with(conclave_chaos_tests::database_only()).await;
    let file = test.dir().join("hooks.conf");
    std::fs::write(&file, "hooks: []").unwrap();
    let output = test.conclave(
        1,
        &[
            "cluster",
            "settings",
            "set",
            "workflows.hooks_file",
            file.to_str().unwrap(),
        ],
    );
    assert!(output.is_ok(), "{output:?}");
    let managers = super::atomic_requests::sql(&test, "SELECT name FROM health.hook_managers").await;
    assert_eq!(managers, ["node1"]);
}
