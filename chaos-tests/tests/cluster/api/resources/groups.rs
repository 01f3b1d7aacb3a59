//! Child deployments, and deployment groups that create their deployments.

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::json;

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {depth: {default: 1}}
node_templates: {bed: {type: cloudify.nodes.Root, properties: {}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn groups_create_and_delete_their_deployments() {
    let test = TestCluster::standalone().await;
    let cfy = Cfy::admin(&test, "user1", 1);
    let dir = test.dir().join("garden");
    std::fs::create_dir(&dir).unwrap();
    let blueprint = dir.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "garden"];
    cfy.assert_output(&upload, &["Blueprint uploaded"]);
    test.run_client("cloudify_gardens.py");

    let groups = |arguments: &[&'static str]| [&["deployments", "groups"], arguments].concat();
    cfy.assert_output(&groups(&["create", "beds", "-b", "garden"]), &["beds"]);
    cfy.assert_output(&groups(&["extend", "beds", "--count", "3"]), &["beds"]);
    cfy.assert_output(&["deployments", "list", "-g", "beds"], &["Showing 3 of 3 deployments"]);
    cfy.assert_output(&groups(&["delete", "beds", "--delete-deployments"]), &["deleted"]);
    cfy.assert_output(&["deployments", "list"], &["Showing 0 of 0 deployments"]);
    check_id_template(&test.api(1)).await;
}

/// Expects a tenant without deployments.
async fn check_id_template(api: &Api) {
    let with_template = |template: &str| format!("{BLUEPRINT}deployment_settings: {{id_template: '{template}'}}");
    api.upload("constant", &with_template("{group_id}-bed"), &[]).await;
    let group = json!({"blueprint_id": "constant", "new_deployments": [{}]});
    let expected = ["409", "must contain {uuid} or {count}"];
    api.assert_rejected("PUT /deployment-groups/north", group, &expected)
        .await;

    api.upload("roses", &with_template("{group_id}-{blueprint_id}-{count}"), &[])
        .await;
    let group = json!({"blueprint_id": "roses", "new_deployments": [{}, {}]});
    api.send("PUT /deployment-groups/south", group).await;
    // The count continues in a later request, and an explicit ID overrides the template.
    let extension = json!({"add": {"new_deployments": [{}, {"id": "corner"}]}});
    api.send("PATCH /deployment-groups/south", extension).await;
    let expected = ["corner", "south-roses-0", "south-roses-1", "south-roses-2"];
    assert_eq!(api.column("/deployments?_sort=id", "id").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_request_creates_at_most_5000_deployments() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.send("PUT /deployment-groups/beds", json!({})).await;
    // The group has no blueprint, so a permitted number fails at the next check instead of creating deployments.
    for (count, expected) in [(5000, ["409", "no default blueprint"]), (5001, ["400", "at most 5000"])] {
        let members = json!({"new_deployments": vec![json!({}); count]});
        let extension = json!({"add": members});
        api.assert_rejected("PUT /deployment-groups/beds", members, &expected)
            .await;
        api.assert_rejected("PATCH /deployment-groups/beds", extension, &expected)
            .await;
    }
}
