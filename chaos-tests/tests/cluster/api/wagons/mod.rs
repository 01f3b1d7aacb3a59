//! Plugins as users handle them: packed with `wagon`, uploaded with `cfy`, and installed on demand.

pub(crate) mod plugin_workflows;

use conclave_chaos_tests::{Cfy, TestCluster, call, pack_plugin};
use serde_json::{Value, json};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml, 'plugin:conclave-test-plugin?version=>=1.0']
node_templates:
  tested: {type: conclave.nodes.Test}
";

async fn check_missing_plugin_blocks_deployment_creation(test: &TestCluster, cfy: &Cfy) {
    let blueprint = "tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
plugins: {absent: {executor: central_deployment_agent, package_name: absent-plugin, package_version: '2.0'}}
node_templates:
  one: {type: cloudify.nodes.Root, interfaces: {cloudify.interfaces.lifecycle: {create: absent.tasks.create}}}
";
    let files = [("blueprint.yaml", blueprint.to_owned())].into();
    conclave_chaos_tests::upload(&test.client(1), "absent", &files)
        .await
        .unwrap();
    let create = ["deployments", "create", "absent", "-b", "absent"];
    cfy.assert_fails(&create, "2.0 of the plugin absent-plugin");
    cfy.assert_output(&[&create[..], &["--skip-plugins-validation"]].concat(), &["created"]);
    let client = test.client(1);
    // Older API versions do not validate plugins, because their clients have no option to skip the validation.
    let legacy_request = call(
        &client,
        "PUT",
        "/api/v3/deployments/older",
        json!({"blueprint_id": "absent"}),
    );
    legacy_request.await.unwrap();
    for id in ["absent", "older"] {
        let path = format!("/api/v3.1/deployments/{id}");
        call(&client, "DELETE", &path, Value::Null).await.unwrap();
    }
}

/// Expects that the blueprint `tested` uses version 1.0.0 of the plugin, and that version 1.1.0 has been uploaded.
async fn check_deployment_update_can_keep_plugin_versions(test: &TestCluster, cfy: &Cfy) {
    let api = test.api(1);
    api.upload("newer", BLUEPRINT, &[]).await;
    api.send("PUT /deployments/kept", json!({"blueprint_id": "tested"}))
        .await;
    api.run("kept", "install", json!({})).await;
    let plugin_version = async || {
        let nodes = api.list("/nodes?deployment_id=kept").await;
        nodes[0]["plugins"][0]["package_version"].clone()
    };

    let update = ["deployments", "update", "kept", "-b", "newer", "--dont-update-plugins"];
    cfy.assert_output(&update, &["Successfully updated deployment kept"]);
    assert_eq!(plugin_version().await, "1.0.0");

    let request = json!({"blueprint_id": "newer", "skip_reinstall": true});
    let update = api.send("PUT /deployment-updates/kept/update/initiate", request).await;
    api.succeed(&update["execution_id"]).await;
    assert_eq!(plugin_version().await, "1.1.0");

    api.send("DELETE /deployments/kept?force=true", Value::Null).await;
    api.send("DELETE /blueprints/newer", Value::Null).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plugin_is_uploaded_installed_updated_and_deleted() {
    let test = TestCluster::standalone().await;
    let dir = test.dir().join("plugin");
    let (wagon, yaml) = pack_plugin(&dir, "1.0.0");
    let wagon = wagon.to_str().unwrap();
    let yaml = yaml.to_str().unwrap();
    // `cfy` packs the blueprint's entire directory.
    let blueprint = dir.join("blueprint/blueprint.yaml");
    std::fs::create_dir(dir.join("blueprint")).unwrap();
    std::fs::write(&blueprint, BLUEPRINT).unwrap();

    let cfy = Cfy::admin(&test, "user1", 1);
    check_missing_plugin_blocks_deployment_creation(&test, &cfy).await;
    let upload = ["plugins", "upload", wagon, "-y", yaml, "--title", "For tests"];
    cfy.assert_output(&upload, &["Plugin uploaded"]);
    cfy.assert_fails(&upload, "already exists");
    cfy.assert_fails(&["plugins", "upload", yaml, "-y", yaml], "a zip of one .wgn file");
    cfy.assert_output(
        &["plugins", "list"],
        &["conclave-test-plugin", "1.0.0", "Showing 1 of 1"],
    );
    let client = test.client(1);
    let list = async || call(&client, "GET", "/api/v3.1/plugins", Value::Null).await.unwrap()["items"].clone();
    let plugin = list().await[0].clone();
    let id = plugin["id"].as_str().unwrap();
    assert_eq!(
        (&plugin["title"], &plugin["labels"]["tested-by"][0]),
        (&"For tests".into(), &"conclave-test-plugin".into())
    );
    cfy.assert_output(&["plugins", "get", id], &["plugin:conclave-test-plugin?version=1.0.0"]);
    cfy.assert_output(
        &["plugins", "deployment-labels", "add", "colour:green", id],
        &["were added"],
    );
    let copy = dir.join("copy.wgn");
    cfy.assert_output(
        &["plugins", "download", id, "-o", copy.to_str().unwrap()],
        &["downloaded"],
    );
    assert_eq!(std::fs::read(&copy).unwrap(), std::fs::read(wagon).unwrap());

    cfy.assert_output(
        &["blueprints", "upload", "-b", "tested", blueprint.to_str().unwrap()],
        &["uploaded"],
    );
    for number in 0..2 {
        let deployment = format!("tested{number}");
        cfy.assert_output(&["deployments", "create", &deployment, "-b", "tested"], &["created"]);
        cfy.assert_output(
            &["executions", "start", "install", "-d", &deployment],
            &["Finished executing workflow install"],
        );
        let path = format!("/api/v3.1/node-instances?deployment_id={deployment}");
        let instances = call(&client, "GET", &path, Value::Null).await.unwrap();
        let properties = &instances["items"][0]["runtime_properties"];
        assert_eq!(properties["greeting"], "hello", "{instances:#}");
        let prefix = properties["plugin_prefix"].as_str().unwrap_or_default();
        assert!(
            prefix.ends_with("plugins/default_tenant/conclave-test-plugin/1.0.0"),
            "{prefix}"
        );
    }
    let states = list().await[0]["installation_state"].clone();
    assert!(
        states
            .as_array()
            .unwrap()
            .iter()
            .all(|host| host["state"] == "installed"),
        "{states}"
    );
    assert_eq!(states.as_array().unwrap().len(), 1);

    cfy.assert_fails(&["plugins", "delete", id], "currently in use in blueprints: tested");
    cfy.assert_output(&["plugins", "update", "tested"], &["Successfully updated plugins"]);
    let (newer, yaml) = pack_plugin(&test.dir().join("newer"), "1.1.0");
    let upload = [
        "plugins",
        "upload",
        newer.to_str().unwrap(),
        "-y",
        yaml.to_str().unwrap(),
    ];
    cfy.assert_output(&upload, &["Plugin uploaded"]);
    check_deployment_update_can_keep_plugin_versions(&test, &cfy).await;
    let update = [
        "plugins",
        "update",
        "tested",
        "--plugin-name",
        "conclave-test-plugin",
        "--all-to-minor",
    ];
    cfy.assert_output(
        &update,
        &["Deployment tested1 has the new plugins", "Successfully updated plugins"],
    );
    let nodes = call(&client, "GET", "/api/v3.1/nodes", Value::Null).await.unwrap();
    let nodes = nodes["items"].as_array().unwrap().iter();
    let versions: Vec<&Value> = nodes.map(|node| &node["plugins"][0]["package_version"]).collect();
    assert_eq!(versions, ["1.1.0"; 2]);
    cfy.assert_output(
        &["plugins", "history", "-b", "tested"],
        &["no_changes_required", "successful"],
    );
    // Later operations run with the new plugin version.
    let reinstall = ["executions", "start", "reinstall", "-d", "tested0"];
    cfy.assert_output(&reinstall, &["Finished executing workflow reinstall"]);
    let path = "/api/v3.1/node-instances?deployment_id=tested0";
    let instances = call(&client, "GET", path, Value::Null).await.unwrap();
    let prefix = &instances["items"][0]["runtime_properties"]["plugin_prefix"];
    assert!(
        prefix.as_str().unwrap().ends_with("conclave-test-plugin/1.1.0"),
        "{prefix}"
    );
    cfy.assert_output(&["plugins", "delete", id], &["Plugin deleted"]);
    let id = list().await[0]["id"].as_str().unwrap().to_owned();
    let id = id.as_str();
    cfy.assert_output(
        &["plugins", "set-visibility", id, "-l", "global"],
        &["was set to global"],
    );
    // The request is rejected, but `cfy` still exits successfully.
    cfy.assert_output(
        &["plugins", "set-visibility", id, "-l", "tenant"],
        &["wider visibility"],
    );
    cfy.assert_output(&["plugins", "delete", id, "--force"], &["Plugin deleted"]);
    assert_eq!(list().await, Value::Array(Vec::new()));
}
