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

pub(crate) fn check(test: &TestCluster, users: &[Cfy; 3]) {
    let dir = test.dir().join("bed");
    std::fs::create_dir(&dir).unwrap();
    let blueprint = dir.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let [one, two, _] = users;
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "bed"];
    one.assert_output(
        &[&upload[..], &["--labels", "Team:roses,tier:a"]].concat(),
        &["Blueprint uploaded"],
    );
    let create = ["deployments", "create", "bed1", "-b", "bed", "--labels", "team:roses"];
    two.assert_output(&create, &["created"]);
    check_labels(users);
    check_sites(users);
    check_filters(users);
    test.run_client("cloudify_finding.py");
    for bed in ["bed1", "bed2"] {
        one.assert_output(&["deployments", "delete", bed], &["Deployment deleted"]);
    }
    one.assert_output(&["blueprints", "delete", "bed"], &["Blueprint deleted"]);
    two.assert_output(&["sites", "delete", "park"], &["Site deleted"]);
}

fn check_labels([one, two, three]: &[Cfy; 3]) {
    three.assert_output(
        &["blueprints", "labels", "list", "bed"],
        &["soil", "clay", "team", "roses", "tier"],
    );
    one.assert_output(
        &["deployments", "labels", "list", "bed1"],
        &["season", "spring", "team", "roses"],
    );
    for (kind, id) in [("blueprints", "bed"), ("deployments", "bed1")] {
        two.assert_output(
            &[kind, "labels", "add", "tier:b,team:tulips", id],
            &["added successfully"],
        );
        three.assert_output(&[kind, "labels", "delete", "team:roses", id], &["deleted successfully"]);
        let (_, listed) = one.run(&[kind, "labels", "list", id]);
        assert!(listed.contains("tulips") && !listed.contains("roses"), "{listed}");
        one.assert_fails(
            &[kind, "labels", "add", "csys-own:x", id],
            "csys-own is reserved for internal use",
        );
    }
    one.assert_fails(
        &["deployments", "labels", "add", "csys-obj-parent:nothing", "bed1"],
        "404",
    );
    one.assert_fails(&["deployments", "labels", "add", "csys-obj-parent:bed1", "bed1"], "409");
}

fn check_sites([one, two, three]: &[Cfy; 3]) {
    one.assert_output(
        &["sites", "create", "garden", "--location", "32.5,34"],
        &["Site `garden` created"],
    );
    one.assert_fails(&["sites", "create", "pole", "--location", "91,0"], "400");
    two.assert_fails(&["sites", "create", "garden"], "409");
    three.assert_output(&["sites", "get", "garden"], &["32.5, 34.0", "tenant", "admin"]);
    let create = |site| ["deployments", "create", "bed2", "-b", "bed", "--site-name", site];
    two.assert_fails(&create("desert"), "Requested `Site` with ID `desert` was not found");
    two.assert_output(&create("garden"), &["created"]);
    one.assert_output(&["sites", "update", "garden", "--new-name", "park"], &["updated"]);
    three.assert_output(&["deployments", "list"], &["park"]);
    three.assert_output(&["sites", "list"], &["park", "Showing 1 of 1 sites"]);
    let set = |site| ["deployments", "set-site", "bed1", "--site-name", site];
    one.assert_fails(&set("garden"), "404");
    one.assert_output(&set("park"), &["The site of `bed1` was set to park"]);
    two.assert_output(
        &["deployments", "set-site", "bed1", "--detach-site"],
        &["The site of `bed1` was detached"],
    );
    three.assert_output(&["deployments", "summary", "site_name"], &["park"]);
}

fn check_filters([one, two, three]: &[Cfy; 3]) {
    for (kind, expected_id) in [("blueprints", "bed"), ("deployments", "bed1")] {
        let name = format!("Showing 1 of 1 {kind}");
        one.assert_output(
            &[kind, "list", "-lr", "team=tulips", "-lr", "nothing is null"],
            &[&name, expected_id],
        );
        two.assert_output(
            &[kind, "list", "-lr", "team!=tulips", "-ar", "created_by=admin"],
            &["Showing 0 of"],
        );
        three.assert_output(
            &[kind, "filters", "create", "mine", "-lr", "team=[tulips,daisies]"],
            &["`mine` created"],
        );
        one.assert_fails(&[kind, "filters", "create", "mine", "-lr", "team=tulips"], "409");
        two.assert_output(&[kind, "list", "--filter-id", "mine"], &[&name, expected_id]);
        let update = [kind, "filters", "update", "mine", "-ar", "id contains nothing"];
        three.assert_output(&update, &["`mine` updated"]);
        one.assert_output(
            &[kind, "filters", "get", "mine"],
            &["team=[tulips,daisies]", "id contains nothing"],
        );
        two.assert_output(&[kind, "list", "--filter-id", "mine"], &["Showing 0 of"]);
        three.assert_output(&[kind, "filters", "list"], &["mine"]);
        one.assert_output(&[kind, "filters", "delete", "mine"], &["Filter removed"]);
        two.assert_fails(&[kind, "list", "--filter-id", "mine"], "404");
        three.assert_fails(&[kind, "list", "-ar", "colour=red"], "key must be one of");
    }
    one.assert_output(
        &["deployments", "list", "-ar", "site_name=park"],
        &["Showing 1 of 1 deployments (1 hidden", "bed2"],
    );
    two.assert_fails(&["deployments", "list", "-g", "nothing"], "404");
    one.assert_output(&["deployments", "groups", "create", "beds"], &["beds"]);
    two.assert_output(
        &["deployments", "groups", "extend", "beds", "-lr", "team is null"],
        &["beds"],
    );
    three.assert_output(
        &["deployments", "list", "-g", "beds"],
        &["Showing 1 of 1 deployments", "bed2"],
    );
    one.assert_output(&["deployments", "groups", "delete", "beds"], &["beds"]);
}
