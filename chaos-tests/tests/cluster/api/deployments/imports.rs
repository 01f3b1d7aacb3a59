//! Blueprints that import an uploaded blueprint.

use conclave_chaos_tests::{Cfy, TestCluster};

use super::{install_plot, write_blueprint};

const GARDEN: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml, p--blueprint:plot]
node_templates:
  fence: {type: cloudify.nodes.Root, relationships: [{type: cloudify.relationships.connected_to, target: p--plot}]}
";

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_blueprint_adds_its_nodes_and_capabilities() {
    let test = TestCluster::standalone().await;
    install_plot(&test).await;
    let cfy = Cfy::admin(&test, "gardener", 1);
    cfy.assert_output(
        &[
            "blueprints",
            "upload",
            &write_blueprint(&test, "garden", GARDEN),
            "-b",
            "garden",
        ],
        &["uploaded"],
    );
    cfy.assert_output(&["deployments", "create", "garden-1", "-b", "garden"], &["created"]);
    cfy.assert_output(&["nodes", "list", "-d", "garden-1"], &["p--plot", "fence"]);
    cfy.assert_output(&["deployments", "capabilities", "garden-1"], &["p--soil", "sand"]);
}
