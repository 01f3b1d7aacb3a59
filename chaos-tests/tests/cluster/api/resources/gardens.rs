//! Deployments that belong to others, groups that deployments are made for, and what administrators see to.

use conclave_chaos_tests::{Cfy, TestCluster};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {depth: {default: 1}}
node_templates: {bed: {type: cloudify.nodes.Root, properties: {}}}
";

pub(crate) fn check(test: &TestCluster, [one, two, three]: &[Cfy; 3]) {
    let folder = test.dir().join("garden");
    std::fs::create_dir(&folder).unwrap();
    let blueprint = folder.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "garden"];
    one.shows(&upload, &["Blueprint uploaded"]);
    test.run_client("cloudify_gardens.py");

    let groups = |arguments: &[&'static str]| [&["deployments", "groups"], arguments].concat();
    two.shows(&groups(&["create", "beds", "-b", "garden"]), &["beds"]);
    three.shows(&groups(&["extend", "beds", "--count", "3"]), &["beds"]);
    one.shows(&["deployments", "list", "-g", "beds"], &["Showing 3 of 3 deployments"]);
    two.shows(&groups(&["delete", "beds", "--delete-deployments"]), &["deleted"]);
    three.shows(&["deployments", "list"], &["Showing 0 of 0 deployments"]);

    two.shows(&["maintenance-mode", "activate"], &["Entering maintenance mode"]);
    three.refuses(&["blueprints", "list"], "maintenance mode");
    one.shows(&["maintenance-mode", "status"], &["activated", "admin"]);
    three.shows(&["maintenance-mode", "deactivate"], &["maintenance mode"]);
    one.shows(&["blueprints", "delete", "garden"], &["Blueprint deleted"]);
    two.shows(&["auditlog", "list"], &["default_tenant:blueprints:garden", "delete"]);
    three.shows(&["agents", "list"], &["install_method"]);
}
