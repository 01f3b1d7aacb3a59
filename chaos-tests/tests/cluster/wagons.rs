//! Plugins as their users know them: packed by `wagon`, uploaded by `cfy`, installed where they are needed.

mod plugin_workflows;

use conclave_chaos_tests::{Cfy, TestCluster, call, pack_plugin};
use serde_json::{Value, json};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml, 'plugin:conclave-test-plugin?version=>=1.0']
node_templates:
  tested: {type: conclave.nodes.Test}
";

async fn a_missing_plugin_is_named_before_anything_is_made(test: &TestCluster, cfy: &Cfy) {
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
    cfy.refuses(&create, "2.0 of the plugin absent-plugin");
    cfy.shows(&[&create[..], &["--skip-plugins-validation"]].concat(), &["created"]);
    let client = test.client(1);
    // Clients of older versions could not skip it.
    let older = call(
        &client,
        "PUT",
        "/api/v3/deployments/older",
        json!({"blueprint_id": "absent"}),
    );
    older.await.unwrap();
    for id in ["absent", "older"] {
        let path = format!("/api/v3.1/deployments/{id}");
        call(&client, "DELETE", &path, Value::Null).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uploaded_plugin_serves_on_every_node() {
    let test = TestCluster::minimal(3).await;
    let folder = test.dir().join("plugin");
    let (wagon, yaml) = pack_plugin(&folder, "1.0.0");
    let (wagon, yaml) = (wagon.to_str().unwrap(), yaml.to_str().unwrap());
    // `cfy` packs the whole folder of a blueprint.
    let blueprint = folder.join("blueprint/blueprint.yaml");
    std::fs::create_dir(folder.join("blueprint")).unwrap();
    std::fs::write(&blueprint, BLUEPRINT).unwrap();

    let cfy = Cfy::admin(&test, "user1", 1);
    a_missing_plugin_is_named_before_anything_is_made(&test, &cfy).await;
    let upload = ["plugins", "upload", wagon, "-y", yaml, "--title", "For tests"];
    cfy.shows(&upload, &["Plugin uploaded"]);
    cfy.refuses(&upload, "already exists");
    cfy.refuses(&["plugins", "upload", yaml, "-y", yaml], "a zip of one .wgn file");
    cfy.shows(
        &["plugins", "list"],
        &["conclave-test-plugin", "1.0.0", "Showing 1 of 1"],
    );
    let client = test.client(2);
    let list = async || call(&client, "GET", "/api/v3.1/plugins", Value::Null).await.unwrap()["items"].clone();
    let plugin = list().await[0].clone();
    let id = plugin["id"].as_str().unwrap();
    assert_eq!(
        (&plugin["title"], &plugin["labels"]["tested-by"][0]),
        (&"For tests".into(), &"conclave-test-plugin".into())
    );
    cfy.shows(&["plugins", "get", id], &["plugin:conclave-test-plugin?version=1.0.0"]);
    cfy.shows(
        &["plugins", "deployment-labels", "add", "colour:green", id],
        &["were added"],
    );
    let copy = folder.join("copy.wgn");
    cfy.shows(
        &["plugins", "download", id, "-o", copy.to_str().unwrap()],
        &["downloaded"],
    );
    assert_eq!(std::fs::read(&copy).unwrap(), std::fs::read(wagon).unwrap());

    // Several deployments, so that several managers install it.
    cfy.shows(
        &["blueprints", "upload", "-b", "tested", blueprint.to_str().unwrap()],
        &["uploaded"],
    );
    for number in 0..6 {
        let deployment = format!("tested{number}");
        cfy.shows(&["deployments", "create", &deployment, "-b", "tested"], &["created"]);
        cfy.shows(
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
    eprintln!("installed on {}", states.as_array().unwrap().len());

    cfy.refuses(&["plugins", "delete", id], "currently in use in blueprints: tested");
    cfy.shows(&["plugins", "update", "tested"], &["Successfully updated plugins"]);
    let (newer, yaml) = pack_plugin(&test.dir().join("newer"), "1.1.0");
    let upload = [
        "plugins",
        "upload",
        newer.to_str().unwrap(),
        "-y",
        yaml.to_str().unwrap(),
    ];
    cfy.shows(&upload, &["Plugin uploaded"]);
    let update = [
        "plugins",
        "update",
        "tested",
        "--plugin-name",
        "conclave-test-plugin",
        "--all-to-minor",
    ];
    cfy.shows(
        &update,
        &["Deployment tested5 has the new plugins", "Successfully updated plugins"],
    );
    let nodes = call(&client, "GET", "/api/v3.1/nodes", Value::Null).await.unwrap();
    let nodes = nodes["items"].as_array().unwrap().iter();
    let versions: Vec<&Value> = nodes.map(|node| &node["plugins"][0]["package_version"]).collect();
    assert_eq!(versions, ["1.1.0"; 6]);
    cfy.shows(
        &["plugins", "history", "-b", "tested"],
        &["no_changes_required", "successful"],
    );
    // What runs from then on runs in the new version.
    let again = ["executions", "start", "reinstall", "-d", "tested0"];
    cfy.shows(&again, &["Finished executing workflow reinstall"]);
    let path = "/api/v3.1/node-instances?deployment_id=tested0";
    let instances = call(&client, "GET", path, Value::Null).await.unwrap();
    let prefix = &instances["items"][0]["runtime_properties"]["plugin_prefix"];
    assert!(
        prefix.as_str().unwrap().ends_with("conclave-test-plugin/1.1.0"),
        "{prefix}"
    );
    cfy.shows(&["plugins", "delete", id], &["Plugin deleted"]);
    let id = list().await[0]["id"].as_str().unwrap().to_owned();
    let id = id.as_str();
    cfy.shows(
        &["plugins", "set-visibility", id, "-l", "global"],
        &["was set to global"],
    );
    // The command line succeeds all the same.
    cfy.shows(
        &["plugins", "set-visibility", id, "-l", "tenant"],
        &["wider visibility"],
    );
    cfy.shows(&["plugins", "delete", id, "--force"], &["Plugin deleted"]);
    assert_eq!(list().await, Value::Array(Vec::new()));

    cfy.shows(&upload, &["Plugin uploaded"]);
    plugin_workflows::run(&test, &cfy, &folder).await;
}
