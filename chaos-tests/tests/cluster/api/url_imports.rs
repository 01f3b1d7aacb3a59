//! Imports by URL (docs/applications/blueprints.md#imports-by-url).

use conclave_chaos_tests::{TestCluster, serve_directory};
use serde_json::{Map, json};

fn importing(url: &str) -> String {
    format!("imports: [cloudify/types/types.yaml, '{url}']\nnode_templates: {{web: {{type: Web}}}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_are_downloaded_within_limits_and_stored_with_the_blueprint() {
    let site = tempfile::tempdir().unwrap();
    std::fs::create_dir(site.path().join("types")).unwrap();
    let web = "imports: [cloudify/types/types.yaml, ../base.yaml]\nnode_types: {Web: {derived_from: Base}}";
    for (name, text) in [
        ("types/web.yaml", web.to_owned()),
        (
            "base.yaml",
            "node_types: {Base: {derived_from: cloudify.nodes.Root}}".to_owned(),
        ),
        ("large.yaml", "#".repeat(5 << 20)),
    ] {
        std::fs::write(site.path().join(name), text).unwrap();
    }
    for number in 0..60 {
        let next = format!("imports: [chain{}.yaml]", number + 1);
        std::fs::write(site.path().join(format!("chain{number}.yaml")), next).unwrap();
    }
    let url = serve_directory(site.path());
    let uploads = json!({"allowed_addresses": ["127.0.0.1"]});
    let test = TestCluster::standalone_with(Map::from_iter([("uploads".to_owned(), uploads)])).await;
    let api = test.api(1);

    for (name, reason) in [
        ("gone", "404"),
        ("large", "larger than"),
        ("chain0", "at most 50 files"),
    ] {
        let main = importing(&format!("{url}/{name}.yaml"));
        let error = api.try_upload("bad", &main, &[]).await.unwrap_err();
        assert!(
            error.contains("invalid_blueprint_error") && error.contains(reason),
            "{error}"
        );
    }
    api.upload("web", &importing(&format!("{url}/types/web.yaml")), &[])
        .await;

    site.close().unwrap();
    api.upload(
        "outer",
        "imports: [cloudify/types/types.yaml, 'inner--blueprint:web']",
        &[],
    )
    .await;
    api.send("POST /plugins-updates/web/update/initiate", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_egress_filter_applies_to_imports() {
    let site = tempfile::tempdir().unwrap();
    let types = "node_types: {Web: {derived_from: cloudify.nodes.Root}}";
    std::fs::write(site.path().join("types.yaml"), types).unwrap();
    let main = importing(&format!("{}/types.yaml", serve_directory(site.path())));
    let test = TestCluster::standalone().await;
    let error = test.api(1).try_upload("web", &main, &[]).await.unwrap_err();
    assert!(error.contains("uploads.allowed_addresses"), "{error}");
}
