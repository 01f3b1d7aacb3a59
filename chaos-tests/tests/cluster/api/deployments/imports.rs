//! Blueprints that import an uploaded blueprint.

use std::path::PathBuf;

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

/// Returns the path of the chunk that stores a small file with this content.
fn chunk_path(test: &TestCluster, content: &str) -> PathBuf {
    let chunks = test.cluster.layout().node(1).data_dir().join("files/chunks");
    for shard in chunks.read_dir().unwrap() {
        for chunk in shard.unwrap().path().read_dir().unwrap() {
            let path = chunk.unwrap().path();
            if std::fs::read(&path).unwrap() == content.as_bytes() {
                return path;
            }
        }
    }
    panic!("no chunk contains {content:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_import_gives_503_and_a_retry_succeeds() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let missing = api.try_upload("early", GARDEN, &[]).await.unwrap_err();
    assert!(missing.contains("400"), "{missing}");

    let nodes = "node_templates: {plot: {type: cloudify.nodes.Root}}\n";
    let main = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml, nodes.yaml]\n";
    api.upload("plot", main, &[("nodes.yaml", nodes)]).await;
    // A directory in the chunk's place makes reads fail even for root, and prevents an automatic repair.
    let chunk = chunk_path(&test, nodes);
    std::fs::remove_file(&chunk).unwrap();
    std::fs::create_dir(&chunk).unwrap();
    let unreadable = api.try_upload("garden", GARDEN, &[]).await.unwrap_err();
    for expected in ["503", "failed to read", "nodes.yaml"] {
        assert!(unreadable.contains(expected), "{unreadable}");
    }

    std::fs::remove_dir(&chunk).unwrap();
    std::fs::write(&chunk, nodes).unwrap();
    api.upload("garden", GARDEN, &[]).await;
}
