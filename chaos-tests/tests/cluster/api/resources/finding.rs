//! What blueprints and deployments are found by.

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
    let folder = test.dir().join("bed");
    std::fs::create_dir(&folder).unwrap();
    let blueprint = folder.join("blueprint.yaml");
    std::fs::write(&blueprint, BLUEPRINT).unwrap();
    let [one, two, _] = users;
    let upload = ["blueprints", "upload", blueprint.to_str().unwrap(), "-b", "bed"];
    one.shows(
        &[&upload[..], &["--labels", "Team:roses,tier:a"]].concat(),
        &["Blueprint uploaded"],
    );
    let create = ["deployments", "create", "bed1", "-b", "bed", "--labels", "team:roses"];
    two.shows(&create, &["created"]);
    labels(users);
    sites(users);
    filters(users);
    test.run_client("cloudify_finding.py");
    for bed in ["bed1", "bed2"] {
        one.shows(&["deployments", "delete", bed], &["Deployment deleted"]);
    }
    one.shows(&["blueprints", "delete", "bed"], &["Blueprint deleted"]);
    two.shows(&["sites", "delete", "park"], &["Site deleted"]);
}

fn labels([one, two, three]: &[Cfy; 3]) {
    three.shows(
        &["blueprints", "labels", "list", "bed"],
        &["soil", "clay", "team", "roses", "tier"],
    );
    one.shows(
        &["deployments", "labels", "list", "bed1"],
        &["season", "spring", "team", "roses"],
    );
    for (kind, id) in [("blueprints", "bed"), ("deployments", "bed1")] {
        two.shows(
            &[kind, "labels", "add", "tier:b,team:tulips", id],
            &["added successfully"],
        );
        three.shows(&[kind, "labels", "delete", "team:roses", id], &["deleted successfully"]);
        let (_, listed) = one.run(&[kind, "labels", "list", id]);
        assert!(listed.contains("tulips") && !listed.contains("roses"), "{listed}");
        one.refuses(
            &[kind, "labels", "add", "csys-own:x", id],
            "csys-own is reserved for internal use",
        );
    }
    one.refuses(
        &["deployments", "labels", "add", "csys-obj-parent:nothing", "bed1"],
        "404",
    );
    one.refuses(&["deployments", "labels", "add", "csys-obj-parent:bed1", "bed1"], "409");
}

fn sites([one, two, three]: &[Cfy; 3]) {
    one.shows(
        &["sites", "create", "garden", "--location", "32.5,34"],
        &["Site `garden` created"],
    );
    one.refuses(&["sites", "create", "pole", "--location", "91,0"], "400");
    two.refuses(&["sites", "create", "garden"], "409");
    three.shows(&["sites", "get", "garden"], &["32.5, 34.0", "tenant", "admin"]);
    let create = |site| ["deployments", "create", "bed2", "-b", "bed", "--site-name", site];
    two.refuses(&create("desert"), "Requested `Site` with ID `desert` was not found");
    two.shows(&create("garden"), &["created"]);
    one.shows(&["sites", "update", "garden", "--new-name", "park"], &["updated"]);
    three.shows(&["deployments", "list"], &["park"]);
    three.shows(&["sites", "list"], &["park", "Showing 1 of 1 sites"]);
    let set = |site| ["deployments", "set-site", "bed1", "--site-name", site];
    one.refuses(&set("garden"), "404");
    one.shows(&set("park"), &["The site of `bed1` was set to park"]);
    two.shows(
        &["deployments", "set-site", "bed1", "--detach-site"],
        &["The site of `bed1` was detached"],
    );
    three.shows(&["deployments", "summary", "site_name"], &["park"]);
}

fn filters([one, two, three]: &[Cfy; 3]) {
    for (kind, found) in [("blueprints", "bed"), ("deployments", "bed1")] {
        let name = format!("Showing 1 of 1 {kind}");
        one.shows(
            &[kind, "list", "-lr", "team=tulips", "-lr", "nothing is null"],
            &[&name, found],
        );
        two.shows(
            &[kind, "list", "-lr", "team!=tulips", "-ar", "created_by=admin"],
            &["Showing 0 of"],
        );
        three.shows(
            &[kind, "filters", "create", "mine", "-lr", "team=[tulips,daisies]"],
            &["`mine` created"],
        );
        one.refuses(&[kind, "filters", "create", "mine", "-lr", "team=tulips"], "409");
        two.shows(&[kind, "list", "--filter-id", "mine"], &[&name, found]);
        let update = [kind, "filters", "update", "mine", "-ar", "id contains nothing"];
        three.shows(&update, &["`mine` updated"]);
        one.shows(
            &[kind, "filters", "get", "mine"],
            &["team=[tulips,daisies]", "id contains nothing"],
        );
        two.shows(&[kind, "list", "--filter-id", "mine"], &["Showing 0 of"]);
        three.shows(&[kind, "filters", "list"], &["mine"]);
        one.shows(&[kind, "filters", "delete", "mine"], &["Filter removed"]);
        two.refuses(&[kind, "list", "--filter-id", "mine"], "404");
        three.refuses(&[kind, "list", "-ar", "colour=red"], "key must be one of");
    }
    one.shows(
        &["deployments", "list", "-ar", "site_name=park"],
        &["Showing 1 of 1 deployments (1 hidden", "bed2"],
    );
    two.refuses(&["deployments", "list", "-g", "nothing"], "404");
    one.shows(&["deployments", "groups", "create", "beds"], &["beds"]);
    two.shows(
        &["deployments", "groups", "extend", "beds", "-lr", "team is null"],
        &["beds"],
    );
    three.shows(
        &["deployments", "list", "-g", "beds"],
        &["Showing 1 of 1 deployments", "bed2"],
    );
    one.shows(&["deployments", "groups", "delete", "beds"], &["beds"]);
}
