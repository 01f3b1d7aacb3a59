//! A Python script comes from the blueprint, or else from the deployment. Other resources have the opposite order.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

const BLUEPRINT: &str = "
node_templates:
  thing:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: small.py, executor: central_deployment_agent, max_retries: 0}
        start: {implementation: large.py, executor: central_deployment_agent, max_retries: 0}
workflows: {custom: workflow.py}
";
const OPERATION: &str = "from cloudify import ctx\nassert b'replacement' in ctx.get_resource('data.txt')\n";
const REPLACEMENT: &str = "import cloudify\nraise RuntimeError('the replacement has run')\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_a_deployment_replaces_no_python_script() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    // The worker does not serve such a large script, so the library downloads it, as it does on an agent.
    let large = OPERATION.to_owned() + &"#".repeat(1 << 20);
    let files = [
        ("small.py", OPERATION),
        ("large.py", large.as_str()),
        ("workflow.py", "import cloudify\n"),
        ("data.txt", "original"),
    ];
    api.deploy("app", BLUEPRINT, &files).await;
    for (name, _) in files {
        let path = format!("/resources/deployments/default_tenant/app/{name}");
        api.0.expect("PUT", &path, REPLACEMENT.to_owned().into()).await.unwrap();
    }
    api.run("app", "install", json!({})).await;
    api.run("app", "custom", json!({})).await;
}
