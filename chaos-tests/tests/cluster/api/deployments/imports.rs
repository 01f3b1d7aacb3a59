//! Blueprints that import an uploaded blueprint.

use conclave_chaos_tests::{Cfy, TestCluster};
use serde_json::Value;

use super::{PLOT, install_plot, write_blueprint};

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

    // The blueprint `spare` has no deployments, so only the import prevents its deletion.
    let api = test.api(1);
    api.upload("spare", PLOT, &[]).await;
    api.upload("importer", &GARDEN.replace("blueprint:plot", "blueprint:spare"), &[])
        .await;
    let expected = ["405", "blueprint_in_use", "importer imports it"];
    api.assert_rejected("DELETE /blueprints/spare", Value::Null, &expected)
        .await;
    api.send("DELETE /blueprints/spare?force=true", Value::Null).await;
    assert_eq!(
        api.column("/blueprints?_sort=id", "id").await,
        ["garden", "importer", "plot"]
    );
}
