//! Deployments that use another deployment's capabilities.

use conclave_chaos_tests::{TestCluster, call};
use serde_json::{Value, json};

use super::{install, install_plant};

const SHED: &str = "
tosca_definitions_version: cloudify_dsl_1_4
imports: [cloudify/types/types.yaml]
labels:
  csys-obj-parent: {values: [plot-1]}
  soil: {values: [{get_capability: [plot-1, soil, kinds, 0]}]}
node_templates: {shed: {type: cloudify.nodes.Root}}
outputs: {around: {value: {get_environment_capability: [soil, kinds, 1]}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_that_others_use_is_only_removed_by_force() {
    let test = TestCluster::shared().await;
    let client = test.client(1);
    let cfy = install_plant(&test).await;
    let outputs = call(&client, "GET", "/api/v3.1/deployments/plant-1/outputs", Value::Null).await;
    let expected = json!({"soil": "sand", "kind": "clay", "everywhere": ["clay"]});
    assert_eq!(outputs.unwrap()["outputs"], expected);
    install(&test, &cfy, "shed", SHED, &["execution succeeded"]);
    cfy.assert_output(&["deployments", "outputs", "shed-1"], &["sand"]);
    cfy.assert_output(&["deployments", "labels", "list", "shed-1"], &["clay", "plot-1"]);

    // A deployment that others depend on can only be uninstalled or deleted with `--force`.
    let dependency_error = "Deployment `plant-1` uses capabilities of the current deployment in its node `plant`";
    cfy.assert_fails(&["uninstall", "plot-1"], dependency_error);
    cfy.assert_fails(&["uninstall", "plot-1"], "is the parent of deployment shed-1");
    cfy.assert_fails(&["deployments", "delete", "plot-1"], dependency_error);

    cfy.assert_output(
        &["uninstall", "plot-1", "--force"],
        &["execution succeeded", "Deployment deleted"],
    );
    cfy.assert_output(&["deployments", "outputs", "plant-1"], &["`plot-1` was not found"]);
    let function = json!({"deployment_id": "plant-1", "payload": {"get_capability": ["plot-1", "soil"]}});
    let rejected = call(&client, "POST", "/api/v3.1/evaluate/functions", function).await;
    assert!(
        rejected.as_ref().is_err_and(|error| error.contains("not_found_error")),
        "{rejected:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dependency_whose_target_is_a_function_protects_that_target() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    // A deployment without instances counts as installed.
    let shared = "node_templates: {}\ncapabilities: {port: {value: 80}}";
    assert_eq!(api.deploy("db", shared, &[]).await["installation_status"], "active");
    api.send("PUT /secrets/which", json!({"value": "db"})).await;
    let user = "node_templates: {a: {type: cloudify.nodes.Root}}\n\
        outputs: {port: {value: {get_capability: [{get_secret: which}, port]}}}";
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
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    for (id, other) in [("hen", "egg"), ("egg", "hen")] {
        api.send(&format!("PUT /secrets/{id}"), json!({"value": other})).await;
        let body = format!(
            "node_templates: {{}}\ncapabilities: {{port: {{value: 80}}}}\n\
             outputs: {{port: {{value: {{get_capability: [{{get_secret: {id}}}, port]}}}}}}"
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
