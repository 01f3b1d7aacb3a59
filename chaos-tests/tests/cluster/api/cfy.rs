//! Runs the unmodified Cloudify 7.0.5 command line, and thereby its Python client, against each node.

use conclave_chaos_tests::{Cfy, TestCluster, package_dir};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn cfy_works_against_every_node() {
    let test = TestCluster::in_process(3).await;
    let example = package_dir().join("../docs/examples/hello-world/blueprint.yaml");
    let example = example.to_str().unwrap();
    let use_node = &|number: u8| {
        let cfy = Cfy::admin(&test, &format!("user{number}"), number);
        cfy.assert_output(&["status"], &["Active"]);
        let work_dir = format!("work_dir={}", test.dir().join(format!("work{number}")).display());
        check_deployment_lifecycle(&cfy, example, &format!("hello{number}"), &work_dir);
    };
    std::thread::scope(|scope| {
        for number in 1..=3 {
            scope.spawn(move || use_node(number));
        }
    });
}

/// The AWS plugin declares its properties in this way.
#[tokio::test(flavor = "multi_thread")]
async fn cfy_validates_a_blueprint_with_several_merge_keys() {
    const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
node_types:
  server:
    properties:
      <<: {region: {type: string}}
      <<: {size: {type: string}}
node_templates:
  web: {type: server, properties: {region: north, size: small}}
";
    let test = TestCluster::standalone().await;
    let path = test.dir().join("blueprint.yaml");
    std::fs::write(&path, BLUEPRINT).unwrap();
    let validate = ["blueprints", "validate", path.to_str().unwrap()];
    Cfy::admin(&test, "user", 1).assert_output(&validate, &["validated successfully"]);
}

/// Runs through the lifecycle of a deployment with `cfy`.
fn check_deployment_lifecycle(cfy: &Cfy, example: &str, id: &str, work_dir: &str) {
    cfy.assert_output(&["blueprints", "upload", example, "-b", id], &["Blueprint uploaded"]);
    cfy.assert_output(&["blueprints", "list"], &[id, "blueprint.yaml", "uploaded"]);
    let create = [
        "deployments",
        "create",
        id,
        "-b",
        id,
        "-i",
        "visitor=Conclave",
        "-i",
        work_dir,
    ];
    cfy.assert_output(&create, &["created"]);
    cfy.assert_output(&["deployments", "list"], &[id]);
    cfy.assert_output(
        &["executions", "start", "install", "-d", id],
        &[
            "Starting 'install'",
            "a page that says 'Hello, Conclave!'",
            "execution succeeded",
        ],
    );
    let (_, executions) = cfy.run(&["executions", "list", "-d", id, "--json"]);
    let executions: Value = serde_json::from_str(&executions).unwrap();
    let [created, installed] = executions.as_array().unwrap().as_slice() else {
        panic!("{executions:#}")
    };
    assert_eq!(created["workflow_id"], "create_deployment_environment");
    let execution = installed["id"].as_str().unwrap();
    cfy.assert_output(
        &["events", "list", execution],
        &[
            "Task succeeded",
            "INFO: folder ",
            "wrote 26 bytes",
            "execution succeeded",
        ],
    );
    cfy.assert_output(&["deployments", "outputs", id], &["index.html", "Hello, Conclave!"]);
    cfy.assert_output(&["node-instances", "list", "-d", id], &["folder_", "page_", "started"]);
    cfy.assert_output(&["nodes", "list", "-d", id], &["hello.nodes.Page"]);
    cfy.assert_fails(&["deployments", "create", "other", "-b", "nothing"], "404");
    cfy.assert_fails(&["blueprints", "upload", example, "-b", id], "409");
    cfy.assert_output(
        &["uninstall", id],
        &[
            "'uninstall' workflow execution succeeded",
            "Deployment deleted",
            "Blueprint deleted",
        ],
    );
}
