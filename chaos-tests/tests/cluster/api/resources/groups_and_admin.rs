//! Child deployments, deployment groups that create their deployments, and administrative commands.

use conclave_chaos_tests::{Cfy, TestCluster};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {depth: {default: 1}}
node_templates: {bed: {type: cloudify.nodes.Root, properties: {}}}
";

pub(crate) fn check(test: &TestCluster, [one, two, three]: &[Cfy; 3]) {
    let dir = test.dir().join("garden");
    std::fs::create_dir(&dir).unwrap();
    let blueprint = dir.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "garden"];
    one.assert_output(&upload, &["Blueprint uploaded"]);
    test.run_client("cloudify_gardens.py");

    let groups = |arguments: &[&'static str]| [&["deployments", "groups"], arguments].concat();
    two.assert_output(&groups(&["create", "beds", "-b", "garden"]), &["beds"]);
    three.assert_output(&groups(&["extend", "beds", "--count", "3"]), &["beds"]);
    one.assert_output(&["deployments", "list", "-g", "beds"], &["Showing 3 of 3 deployments"]);
    two.assert_output(&groups(&["delete", "beds", "--delete-deployments"]), &["deleted"]);
    three.assert_output(&["deployments", "list"], &["Showing 0 of 0 deployments"]);

    two.assert_output(&["maintenance-mode", "activate"], &["Entering maintenance mode"]);
    three.assert_fails(&["blueprints", "list"], "maintenance mode");
    one.assert_output(&["maintenance-mode", "status"], &["activated", "admin"]);
    three.assert_output(&["maintenance-mode", "deactivate"], &["maintenance mode"]);
    one.assert_output(&["blueprints", "delete", "garden"], &["Blueprint deleted"]);
    two.assert_output(&["auditlog", "list"], &["default_tenant:blueprints:garden", "delete"]);
    three.assert_output(&["agents", "list"], &["install_method"]);
}
