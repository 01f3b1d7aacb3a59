//! Labels, sites and filters for blueprints and deployments.

use conclave_chaos_tests::{Cfy, TestCluster};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
blueprint_labels: {soil: {values: [clay]}}
labels: {season: {values: [spring]}}
capabilities: {soil: {value: clay}, depth: {value: 2}}
node_templates: {bed: {type: cloudify.nodes.Root}}
groups: {rows: {members: [bed]}}
policies: {scaled: {type: cloudify.policies.scaling, targets: [rows]}}
";

#[tokio::test(flavor = "multi_thread")]
async fn labels_sites_and_filters_select_resources() {
    let test = TestCluster::standalone().await;
    let cfy = Cfy::admin(&test, "user1", 1);
    let dir = test.dir().join("bed");
    std::fs::create_dir(&dir).unwrap();
    let blueprint = dir.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "bed"];
    cfy.assert_output(
        &[&upload[..], &["--labels", "Team:roses,tier:a"]].concat(),
        &["Blueprint uploaded"],
    );
    let create = ["deployments", "create", "bed1", "-b", "bed", "--labels", "team:roses"];
    cfy.assert_output(&create, &["created"]);
    check_labels(&cfy);
    check_sites(&cfy);
    check_filters(&cfy);
    test.run_client("cloudify_finding.py");
    for bed in ["bed1", "bed2"] {
        cfy.assert_output(&["deployments", "delete", bed], &["Deployment deleted"]);
    }
    cfy.assert_output(&["blueprints", "delete", "bed"], &["Blueprint deleted"]);
    cfy.assert_output(&["sites", "delete", "park"], &["Site deleted"]);
}

fn check_labels(cfy: &Cfy) {
    cfy.assert_output(
        &["blueprints", "labels", "list", "bed"],
        &["soil", "clay", "team", "roses", "tier"],
    );
    cfy.assert_output(
        &["deployments", "labels", "list", "bed1"],
        &["season", "spring", "team", "roses"],
    );
    for (kind, id) in [("blueprints", "bed"), ("deployments", "bed1")] {
        cfy.assert_output(
            &[kind, "labels", "add", "tier:b,team:tulips", id],
            &["added successfully"],
        );
        cfy.assert_output(&[kind, "labels", "delete", "team:roses", id], &["deleted successfully"]);
        let (_, listed) = cfy.run(&[kind, "labels", "list", id]);
        assert!(listed.contains("tulips") && !listed.contains("roses"), "{listed}");
        cfy.assert_fails(
            &[kind, "labels", "add", "csys-own:x", id],
            "csys-own is reserved for internal use",
        );
    }
    cfy.assert_fails(
        &["deployments", "labels", "add", "csys-obj-parent:nothing", "bed1"],
        "404",
    );
    cfy.assert_fails(&["deployments", "labels", "add", "csys-obj-parent:bed1", "bed1"], "409");
}

fn check_sites(cfy: &Cfy) {
    cfy.assert_output(
        &["sites", "create", "garden", "--location", "32.5,34"],
        &["Site `garden` created"],
    );
    cfy.assert_fails(&["sites", "create", "pole", "--location", "91,0"], "400");
    cfy.assert_fails(&["sites", "create", "garden"], "409");
    cfy.assert_output(&["sites", "get", "garden"], &["32.5, 34.0", "tenant", "admin"]);
    let create = |site| ["deployments", "create", "bed2", "-b", "bed", "--site-name", site];
    cfy.assert_fails(&create("desert"), "Requested `Site` with ID `desert` was not found");
    cfy.assert_output(&create("garden"), &["created"]);
    cfy.assert_output(&["sites", "update", "garden", "--new-name", "park"], &["updated"]);
    cfy.assert_output(&["deployments", "list"], &["park"]);
    cfy.assert_output(&["sites", "list"], &["park", "Showing 1 of 1 sites"]);
    let set = |site| ["deployments", "set-site", "bed1", "--site-name", site];
    cfy.assert_fails(&set("garden"), "404");
    cfy.assert_output(&set("park"), &["The site of `bed1` was set to park"]);
    cfy.assert_output(
        &["deployments", "set-site", "bed1", "--detach-site"],
        &["The site of `bed1` was detached"],
    );
    cfy.assert_output(&["deployments", "summary", "site_name"], &["park"]);
}

fn check_filters(cfy: &Cfy) {
    for (kind, expected_id) in [("blueprints", "bed"), ("deployments", "bed1")] {
        let name = format!("Showing 1 of 1 {kind}");
        cfy.assert_output(
            &[kind, "list", "-lr", "team=tulips", "-lr", "nothing is null"],
            &[&name, expected_id],
        );
        cfy.assert_output(
            &[kind, "list", "-lr", "team!=tulips", "-ar", "created_by=admin"],
            &["Showing 0 of"],
        );
        cfy.assert_output(
            &[kind, "filters", "create", "mine", "-lr", "team=[tulips,daisies]"],
            &["`mine` created"],
        );
        cfy.assert_fails(&[kind, "filters", "create", "mine", "-lr", "team=tulips"], "409");
        cfy.assert_output(&[kind, "list", "--filter-id", "mine"], &[&name, expected_id]);
        let update = [kind, "filters", "update", "mine", "-ar", "id contains nothing"];
        cfy.assert_output(&update, &["`mine` updated"]);
        cfy.assert_output(
            &[kind, "filters", "get", "mine"],
            &["team=[tulips,daisies]", "id contains nothing"],
        );
        cfy.assert_output(&[kind, "list", "--filter-id", "mine"], &["Showing 0 of"]);
        cfy.assert_output(&[kind, "filters", "list"], &["mine"]);
        cfy.assert_output(&[kind, "filters", "delete", "mine"], &["Filter removed"]);
        cfy.assert_fails(&[kind, "list", "--filter-id", "mine"], "404");
        cfy.assert_fails(&[kind, "list", "-ar", "colour=red"], "key must be one of");
    }
    cfy.assert_output(
        &["deployments", "list", "-ar", "site_name=park"],
        &["Showing 1 of 1 deployments (1 hidden", "bed2"],
    );
    cfy.assert_fails(&["deployments", "list", "-g", "nothing"], "404");
    cfy.assert_output(&["deployments", "groups", "create", "beds"], &["beds"]);
    cfy.assert_output(
        &["deployments", "groups", "extend", "beds", "-lr", "team is null"],
        &["beds"],
    );
    cfy.assert_output(
        &["deployments", "list", "-g", "beds"],
        &["Showing 1 of 1 deployments", "bed2"],
    );
    cfy.assert_output(&["deployments", "groups", "delete", "beds"], &["beds"]);
}
