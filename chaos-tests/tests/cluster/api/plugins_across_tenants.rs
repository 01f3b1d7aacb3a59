//! Updates and deletions of a global plugin that several tenants use (docs/applications/plugins.md#updating-plugins).

use conclave_chaos_tests::{Api, Cfy, TestCluster, pack_plugin};
use serde_json::{Value, json};

const BLUEPRINT: &str = "
imports: [cloudify/types/types.yaml, 'plugin:conclave-test-plugin']
node_templates: {a: {type: conclave.nodes.Test}}
";

/// Returns the version of the deployment's plugin, and checks that the deployment has only that version's label.
async fn version(api: &Api) -> Value {
    let nodes = api.list("/nodes?deployment_id=app").await;
    let mut plugins = nodes[0]["plugins"].as_array().unwrap().iter();
    let plugin = plugins.find(|plugin| plugin["package_name"] == "conclave-test-plugin");
    let version = plugin.unwrap()["package_version"].clone();
    let labels = api.get("/deployments/app").await["labels"].take();
    let values = Vec::from_iter(
        labels
            .as_array()
            .unwrap()
            .iter()
            .map(|label| label["value"].as_str().unwrap()),
    );
    assert_eq!(values, [format!("release-{}", version.as_str().unwrap())]);
    version
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugins_update_reaches_or_names_the_deployments_of_other_tenants() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let other = Api(test.client(1).in_tenant("other"));
    let cfy = Cfy::admin(&test, "cfy", 1);
    let upload = |version: &str, visibility: &str| {
        let (wagon, yaml) = pack_plugin(&test.dir().join(version), version);
        let declaration = std::fs::read_to_string(&yaml).unwrap();
        let with_label = declaration.replace("[conclave-test-plugin]", &format!("[release-{version}]"));
        std::fs::write(&yaml, with_label).unwrap();
        let [wagon, yaml] = [wagon, yaml].map(|path| path.display().to_string());
        cfy.assert_output(&["plugins", "upload", &wagon, "-y", &yaml, "-l", visibility], &[]);
    };
    let plugin_path = async |version: &str| {
        let ids = api.column(&format!("/plugins?package_version={version}"), "id").await;
        format!("/plugins/{}", ids[0])
    };
    let update = async |body: Value| {
        let started = api.send("POST /plugins-updates/app/update/initiate", body).await;
        api.finish(&started["execution_id"]).await
    };
    let global = json!({"visibility": "global"});
    api.send("POST /tenants/other", json!({})).await;
    upload("1.0.0", "global");
    api.deploy("app", BLUEPRINT, &[]).await;
    api.send("PATCH /blueprints/app/set-visibility", global.clone()).await;
    other.send("PUT /deployments/app", json!({"blueprint_id": "app"})).await;
    upload("1.0.1", "tenant");

    let own_only = update(json!({})).await;
    assert_eq!(own_only["status"], "terminated");
    assert!(
        api.log(&own_only)
            .await
            .contains("Skipping 1 deployment(s) of tenant other")
    );
    assert_eq!([version(&api).await, version(&other).await], ["1.0.1", "1.0.0"]);
    // Only a deployment uses the new version, because the blueprint has kept the old one.
    let new_plugin = plugin_path("1.0.1").await;
    let in_use = ["plugin_in_use", "deployments: 1 in tenant default_tenant"];
    api.assert_rejected(&format!("DELETE {new_plugin}"), json!({}), &in_use)
        .await;

    let unusable = update(json!({"all_tenants": true})).await;
    let error = unusable["error"].as_str().unwrap();
    assert!(
        error.contains("other/app: tenant other cannot use version 1.0.1"),
        "{error}"
    );

    api.send(&format!("PATCH {new_plugin}/set-visibility"), global).await;
    assert_eq!(update(json!({"all_tenants": true})).await["status"], "terminated");
    assert_eq!(version(&other).await, "1.0.1");
    let last = api.list("/plugins-updates?_sort=-created_at").await.remove(0);
    assert_eq!(last["all_tenants"], true);
    let seen_elsewhere = other.list("/plugins-updates").await;
    assert!(seen_elsewhere.iter().all(|update| update["all_tenants"] == false));
    assert_eq!(
        last["deployments_per_tenant"],
        json!({"default_tenant": ["app"], "other": ["app"]})
    );
    api.send(&format!("DELETE {}", plugin_path("1.0.0").await), json!({}))
        .await;

    // The earlier rounds have repeated the update of this deployment while its blueprint had the first version.
    upload("1.0.2", "global");
    assert_eq!(update(json!({})).await["status"], "terminated");
    assert_eq!(version(&api).await, "1.0.2");
}
