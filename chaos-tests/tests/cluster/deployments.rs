//! Deployments that use each other and secrets, and parameters of workflows, as users of the unmodified `cfy` have them.

mod named;

use std::path::PathBuf;
use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster, call};
use serde_json::{Value, json};

const CODE: &str = "opensesame-4711";

const PLOT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {plot: {type: cloudify.nodes.Root}}
capabilities:
  soil: {value: {kinds: [clay, sand]}}
  gate: {value: {get_secret: gate_code}}
";

/// Uses the plot in every place where functions may stand.
const PLANT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs:
  kind: {default: {get_capability: [plot-1, soil, kinds, 0]}}
data_types:
  garden.Size: {properties: {width: {type: integer}, sunny: {type: boolean, default: true}}}
plugins:
  garden: {executor: central_deployment_agent, install: false}
node_types:
  garden.Plant:
    derived_from: cloudify.nodes.Root
    properties: {soil: {}, code: {}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: say.sh
          executor: central_deployment_agent
          inputs:
            under: {default: {get_capability: [plot-1, soil, kinds, 1]}}
            code: {default: {get_secret: gate_code}}
            gate: {default: {get_capability: [plot-1, gate]}}
node_templates:
  plant:
    type: garden.Plant
    properties: {soil: {get_input: kind}, code: {get_secret: gate_code}}
outputs:
  soil: {value: {get_capability: [plot-1, soil, kinds, 1]}}
  kind: {value: {get_input: kind}}
  everywhere: {value: {get_group_capability: [plots, soil, kinds, 0]}}
workflows:
  grow:
    mapping: garden.grow
    parameters:
      height: {type: integer, constraints: [{in_range: [1, 9]}]}
      ratio: {type: float, default: 0.5}
      fast: {type: boolean, default: false}
      beds: {type: list, item_type: node_id, default: []}
      tags: {type: dict, default: {}}
      size: {type: garden.Size, required: false}
      soil: {default: {get_input: kind}}
      code: {type: string, default: {get_secret: gate_code}}
";

const SAY: &str = "#!/bin/bash
[ \"$code\" = \"$gate\" ] && [ \"$code\" = \"$(ctx node properties code)\" ] || exit 3
ctx logger info \"$under below $(ctx node properties soil), ${#code} letters\"
";

const SHED: &str = "
tosca_definitions_version: cloudify_dsl_1_4
imports: [cloudify/types/types.yaml]
labels:
  csys-obj-parent: {values: [plot-1]}
  soil: {values: [{get_capability: [plot-1, soil, kinds, 0]}]}
node_templates: {shed: {type: cloudify.nodes.Root}}
outputs: {around: {value: {get_environment_capability: [soil, kinds, 1]}}}
";

const GARDEN: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml, p--blueprint:plot]
node_templates:
  fence: {type: cloudify.nodes.Root, relationships: [{type: cloudify.relationships.connected_to, target: p--plot}]}
";

const LOST: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {one: {type: cloudify.nodes.Root}}
outputs: {a: {value: {get_secret: nowhere}}, b: {value: {concat: [x, {get_secret: [neither, key]}]}}}
";

/// Writes a blueprint and its script to a folder of their own.
fn blueprint(test: &TestCluster, name: &str, text: &str) -> String {
    let folder: PathBuf = test.dir().join("blueprints").join(name);
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("say.sh"), SAY).unwrap();
    let file = folder.join("blueprint.yaml");
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_use_each_other_and_secrets() {
    let test = TestCluster::one().await;
    let client = test.client(1);
    let cfy = Cfy::admin(&test, "gardener", 1);
    let file = |name: &str, text: &str| blueprint(&test, name, text);
    let install = |id: &str, text: &str, shown: &[&str]| {
        let deployment = format!("{id}-1");
        cfy.shows(&["install", &file(id, text), "-b", id, "-d", &deployment], shown);
    };

    cfy.shows(&["secrets", "create", "gate_code", "-s", CODE], &["created"]);
    cfy.shows(
        &["blueprints", "upload", &file("lost", LOST), "-b", "lost"],
        &["uploaded"],
    );
    let (success, refused) = cfy.run(&["deployments", "create", "lost-1", "-b", "lost"]);
    assert!(!success && refused.contains("nowhere, neither"), "{refused}");
    cfy.refuses(&["deployments", "inputs", "lost-1"], "404");

    install("plot", PLOT, &["execution succeeded"]);
    cfy.shows(&["deployments", "groups", "create", "plots"], &["Group plots created"]);
    let extend = ["deployments", "groups", "extend", "plots", "-d", "plot-1"];
    cfy.shows(&extend, &["It now contains 1 deployments"]);
    install("plant", PLANT, &["sand below clay, 15 letters", "execution succeeded"]);
    let outputs = call(&client, "GET", "/api/v3.1/deployments/plant-1/outputs", Value::Null).await;
    let expected = json!({"soil": "sand", "kind": "clay", "everywhere": ["clay"]});
    assert_eq!(outputs.unwrap()["outputs"], expected);
    install("shed", SHED, &["execution succeeded"]);
    cfy.shows(&["deployments", "outputs", "shed-1"], &["sand"]);
    cfy.shows(&["deployments", "labels", "list", "shed-1"], &["clay", "plot-1"]);

    // What is used stays, unless it is forced away.
    let uses = "Deployment `plant-1` uses capabilities of the current deployment in its node `plant`";
    cfy.refuses(&["uninstall", "plot-1"], uses);
    cfy.refuses(&["uninstall", "plot-1"], "is the parent of deployment shed-1");
    cfy.refuses(&["deployments", "delete", "plot-1"], uses);

    cfy.shows(
        &["blueprints", "upload", &file("garden", GARDEN), "-b", "garden"],
        &["uploaded"],
    );
    cfy.shows(&["deployments", "create", "garden-1", "-b", "garden"], &["created"]);
    cfy.shows(&["nodes", "list", "-d", "garden-1"], &["p--plot", "fence"]);
    cfy.shows(&["deployments", "capabilities", "garden-1"], &["p--soil", "sand"]);

    // Parameters of workflows have their types, whatever a command line makes of them.
    let grow = |more: &[&str]| {
        let parameters = more.iter().flat_map(|parameter| ["-p", *parameter]);
        let start = ["executions", "start", "grow", "-d", "plant-1"].into_iter();
        cfy.run(&start.chain(parameters).collect::<Vec<_>>())
    };
    for (parameters, said) in [
        (&["fast=yes"][..], "Parameter fast must be of type boolean"),
        (
            &["fast=true"],
            "must be provided with the following parameters to execute: height",
        ),
        (&["height=tall"], "Parameter height must be of type integer"),
        (&["height=10"], "Parameter height does not meet its constraints"),
        (&["height=3", "beds=path"], "Parameter beds"),
        (
            &["height=3", r#"size={"depth": 1}"#],
            "Parameter size is not a valid garden.Size",
        ),
        (
            &["height=3", r#"soil={"get_input": "colour"}"#, "width=1"],
            "declared: width",
        ),
        (
            &[r#"{"height": 3, "soil": {"get_input": "colour"}}"#],
            "unknown input 'colour'",
        ),
        (&[r#"{"height": 3, "soil": {"get_secret": "nowhere"}}"#], "'nowhere'"),
    ] {
        let (success, text) = grow(parameters);
        assert!(
            !success && text.contains(said),
            "{parameters:?}: expected {said:?}\n{text}"
        );
    }
    // Nothing runs it, as there is no such plugin; what it would have got is stored.
    let given = [
        "height=3",
        "ratio=1",
        "fast=True",
        "beds=plant",
        "tags={team: roses}",
        r#"size={"width": 2}"#,
    ];
    drop(grow(&given));
    let found = call(&client, "GET", "/api/v3.1/executions?workflow_id=grow", Value::Null)
        .await
        .unwrap();
    assert_eq!(
        found["items"][0]["parameters"],
        json!({
            "height": 3, "ratio": 1.0, "fast": true, "beds": ["plant"], "tags": {"team": "roses"},
            "size": {"width": 2, "sunny": true}, "soil": "clay", "code": {"get_secret": "gate_code"},
        })
    );
    let say = r#"{"operation": "cloudify.interfaces.lifecycle.create", "allow_kwargs_override": true, "operation_kwargs": {"under": {"get_capability": ["plot-1", "soil", "kinds", 0]}, "gate": {"get_secret": "gate_code"}}}"#;
    let start = ["executions", "start", "execute_operation", "-d", "plant-1", "-p", say];
    cfy.shows(&start, &["clay below clay, 15 letters", "execution succeeded"]);

    // The code has been everywhere, and is written down nowhere.
    let files = |text: &str| {
        let found = Command::new("grep")
            .args(["-rlaF", text])
            .arg(test.dir().join("cluster"))
            .output();
        String::from_utf8_lossy(&found.unwrap().stdout).into_owned()
    };
    assert_eq!(files(CODE), "");
    assert!(
        files("gate_code").contains("cluster"),
        "it is searched where everything is"
    );
    let database = test.database(1);
    let tables = async |text: &str| {
        let tables = "SELECT table_name FROM information_schema.tables WHERE table_schema = 'public' AND table_type = 'BASE TABLE'";
        let rows = "query_to_xml(format('SELECT t::text FROM %I t', table_name), true, false, '')::text";
        database
            .run(&format!("{tables} AND {rows} LIKE '%{text}%'"))
            .await
            .unwrap()
    };
    assert_eq!(tables(CODE).await, [""; 0]);
    assert!(tables("gate_code").await.contains(&"executions".to_owned()));

    named::things_are_looked_for_and_findings_counted(&client).await;

    cfy.shows(
        &["uninstall", "plot-1", "--force"],
        &["execution succeeded", "Deployment deleted"],
    );
    cfy.shows(&["deployments", "outputs", "plant-1"], &["`plot-1` was not found"]);
    let function = json!({"deployment_id": "plant-1", "payload": {"get_capability": ["plot-1", "soil"]}});
    let refused = call(&client, "POST", "/api/v3.1/evaluate/functions", function).await;
    assert!(
        refused.as_ref().is_err_and(|why| why.contains("not_found_error")),
        "{refused:?}"
    );
}
