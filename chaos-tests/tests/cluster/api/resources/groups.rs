//! Child deployments, and deployment groups that create their deployments.

use conclave_chaos_tests::{Cfy, TestCluster};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {depth: {default: 1}}
node_templates: {bed: {type: cloudify.nodes.Root, properties: {}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn groups_create_and_delete_their_deployments() {
    let test = TestCluster::standalone().await;
    let cfy = Cfy::admin(&test, "user1", 1);
    let dir = test.dir().join("garden");
    std::fs::create_dir(&dir).unwrap();
    let blueprint = dir.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "garden"];
    cfy.assert_output(&upload, &["Blueprint uploaded"]);
    test.run_client("cloudify_gardens.py");

    let groups = |arguments: &[&'static str]| [&["deployments", "groups"], arguments].concat();
    cfy.assert_output(&groups(&["create", "beds", "-b", "garden"]), &["beds"]);
    cfy.assert_output(&groups(&["extend", "beds", "--count", "3"]), &["beds"]);
    cfy.assert_output(&["deployments", "list", "-g", "beds"], &["Showing 3 of 3 deployments"]);
    cfy.assert_output(&groups(&["delete", "beds", "--delete-deployments"]), &["deleted"]);
    cfy.assert_output(&["deployments", "list"], &["Showing 0 of 0 deployments"]);
}
