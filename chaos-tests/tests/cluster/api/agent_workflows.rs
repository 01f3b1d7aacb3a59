//! The workflows of `cfy agents` on deployments that have an active execution.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

fn blueprint(install_method: &str) -> String {
    format!(
        "
node_templates:
  vm:
    type: cloudify.nodes.Compute
    properties: {{ip: 127.0.0.1, agent_config: {{install_method: {install_method}}}}}
    interfaces:
      work:
        wait: {{implementation: wait.sh, executor: central_deployment_agent}}
"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_workflows_pass_a_busy_deployment_only_if_it_has_no_agent() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let finish = test.dir().join("finish");
    let script = format!("#!/bin/sh\nuntil [ -e {} ]; do sleep 0.2; done", finish.display());
    let mut executions = Vec::new();
    for method in ["none", "provided"] {
        api.deploy(method, &blueprint(method), &[("wait.sh", &script)]).await;
        executions.push(
            api.start(method, "execute_operation", json!({"operation": "work.wait"}))
                .await,
        );
    }

    for workflow in ["install_new_agents", "validate_agents"] {
        api.run("none", workflow, json!({})).await;
        let request = json!({"deployment_id": "provided", "workflow_id": workflow});
        api.assert_rejected("POST /executions", request, &["currently running"])
            .await;
    }

    std::fs::write(finish, "").unwrap();
    for execution in executions {
        api.succeed(&execution["id"]).await;
    }
}
