//! An upload rejects a blueprint in which one definition would silently replace another.

use conclave_chaos_tests::{TestCluster, blueprint};
use serde_json::json;

const TWO_NODES: &str = "node_templates:
  app: {type: cloudify.nodes.Root}
  app: {type: cloudify.nodes.Database}
";

const TWO_RELATIONSHIPS: &str = "node_templates:
  db: {type: cloudify.nodes.Root}
  app:
    type: cloudify.nodes.Root
    relationships:
      - type: cloudify.relationships.connected_to
        target: db
        source_interfaces: {cloudify.interfaces.relationship_lifecycle: {establish: connect.sh}}
      - {type: cloudify.relationships.depends_on, target: db}
";

const PARENT: &str = "node_templates:
  child:
    type: cloudify.nodes.Component
    properties:
      resource_config:
        blueprint: {id: child, blueprint_archive: child}
        deployment: {id: child}
";

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_names_the_definition_that_would_be_lost() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    for (body, reason, place) in [
        (TWO_NODES, "'app' is defined twice", "in line: 5"),
        (
            TWO_RELATIONSHIPS,
            "another relationship to 'db' in line 11",
            "in line: 8",
        ),
    ] {
        let error = api.try_upload("app", body, &[("connect.sh", "")]).await.unwrap_err();
        assert!(error.contains(reason) && error.contains(place), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_child_in_a_stored_blueprint_can_still_be_installed_and_imported() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("parent", PARENT, &[("child/blueprint.yaml", &blueprint(TWO_NODES))])
        .await;
    api.run("parent", "install", json!({})).await;
    let child = api.get("/deployments/child").await;
    let id = child["blueprint_id"].as_str().unwrap();
    let imports = format!("imports: [cloudify/types/types.yaml, 'old--blueprint:{id}']\n");
    api.deploy("importer", &imports, &[]).await;
    assert_eq!(api.column("/nodes?deployment_id=importer", "id").await, ["old--app"]);
}
