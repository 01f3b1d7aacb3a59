//! Dependencies between deployments, secrets and workflow parameters, tested with the unmodified `cfy`.

mod resource_inputs;

use std::path::PathBuf;
use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster, call};
use serde_json::{Value, json};

const SECRET_VALUE: &str = "opensesame-4711";

const PLOT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {plot: {type: cloudify.nodes.Root}}
capabilities:
  soil: {value: {kinds: [clay, sand]}}
  gate: {value: {get_secret: gate_code}}
";

/// A blueprint that refers to the `plot` deployment everywhere that intrinsic functions are allowed.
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

const SAY_SCRIPT: &str = "#!/bin/bash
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

const MISSING_SECRETS: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {one: {type: cloudify.nodes.Root}}
outputs: {a: {value: {get_secret: nowhere}}, b: {value: {concat: [x, {get_secret: [neither, key]}]}}}
";

/// Writes a blueprint and its script to a new directory, and returns the blueprint's path.
fn write_blueprint(test: &TestCluster, name: &str, text: &str) -> String {
    let dir: PathBuf = test.dir().join("blueprints").join(name);
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("say.sh"), SAY_SCRIPT).unwrap();
    let file = dir.join("blueprint.yaml");
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_use_each_other_and_secrets() {
    let test = TestCluster::one().await;
    let client = test.client(1);
    let cfy = Cfy::admin(&test, "gardener", 1);
    let file = |name: &str, text: &str| write_blueprint(&test, name, text);
    let install = |id: &str, text: &str, expected_output: &[&str]| {
        let deployment = format!("{id}-1");
        cfy.assert_output(
            &["install", &file(id, text), "-b", id, "-d", &deployment],
            expected_output,
        );
    };

    cfy.assert_output(&["secrets", "create", "gate_code", "-s", SECRET_VALUE], &["created"]);
    cfy.assert_output(
        &["blueprints", "upload", &file("lost", MISSING_SECRETS), "-b", "lost"],
        &["uploaded"],
    );
    let (success, rejected) = cfy.run(&["deployments", "create", "lost-1", "-b", "lost"]);
    assert!(!success && rejected.contains("nowhere, neither"), "{rejected}");
    cfy.assert_fails(&["deployments", "inputs", "lost-1"], "404");

    install("plot", PLOT, &["execution succeeded"]);
    cfy.assert_output(&["deployments", "groups", "create", "plots"], &["Group plots created"]);
    let extend = ["deployments", "groups", "extend", "plots", "-d", "plot-1"];
    cfy.assert_output(&extend, &["It now contains 1 deployments"]);
    install("plant", PLANT, &["sand below clay, 15 letters", "execution succeeded"]);
    let outputs = call(&client, "GET", "/api/v3.1/deployments/plant-1/outputs", Value::Null).await;
    let expected = json!({"soil": "sand", "kind": "clay", "everywhere": ["clay"]});
    assert_eq!(outputs.unwrap()["outputs"], expected);
    install("shed", SHED, &["execution succeeded"]);
    cfy.assert_output(&["deployments", "outputs", "shed-1"], &["sand"]);
    cfy.assert_output(&["deployments", "labels", "list", "shed-1"], &["clay", "plot-1"]);

    // A deployment that others depend on can only be uninstalled or deleted with `--force`.
    let dependency_error = "Deployment `plant-1` uses capabilities of the current deployment in its node `plant`";
    cfy.assert_fails(&["uninstall", "plot-1"], dependency_error);
    cfy.assert_fails(&["uninstall", "plot-1"], "is the parent of deployment shed-1");
    cfy.assert_fails(&["deployments", "delete", "plot-1"], dependency_error);

    cfy.assert_output(
        &["blueprints", "upload", &file("garden", GARDEN), "-b", "garden"],
        &["uploaded"],
    );
    cfy.assert_output(&["deployments", "create", "garden-1", "-b", "garden"], &["created"]);
    cfy.assert_output(&["nodes", "list", "-d", "garden-1"], &["p--plot", "fence"]);
    cfy.assert_output(&["deployments", "capabilities", "garden-1"], &["p--soil", "sand"]);

    // Workflow parameters are converted to their declared types, however the command line encodes them.
    let grow = |more: &[&str]| {
        let parameters = more.iter().flat_map(|parameter| ["-p", *parameter]);
        let start = ["executions", "start", "grow", "-d", "plant-1"].into_iter();
        cfy.run(&start.chain(parameters).collect::<Vec<_>>())
    };
    for (parameters, expected_error) in [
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
            !success && text.contains(expected_error),
            "{parameters:?}: expected {expected_error:?}\n{text}"
        );
    }
    // The workflow cannot run because its plugin does not exist, but its parameters are stored.
    let valid_parameters = [
        "height=3",
        "ratio=1",
        "fast=True",
        "beds=plant",
        "tags={team: roses}",
        r#"size={"width": 2}"#,
    ];
    drop(grow(&valid_parameters));
    let result = call(&client, "GET", "/api/v3.1/executions?workflow_id=grow", Value::Null)
        .await
        .unwrap();
    assert_eq!(
        result["items"][0]["parameters"],
        json!({
            "height": 3, "ratio": 1.0, "fast": true, "beds": ["plant"], "tags": {"team": "roses"},
            "size": {"width": 2, "sunny": true}, "soil": "clay", "code": {"get_secret": "gate_code"},
        })
    );
    let operation_parameters = r#"{"operation": "cloudify.interfaces.lifecycle.create", "allow_kwargs_override": true, "operation_kwargs": {"under": {"get_capability": ["plot-1", "soil", "kinds", 0]}, "gate": {"get_secret": "gate_code"}}}"#;
    let start = [
        "executions",
        "start",
        "execute_operation",
        "-d",
        "plant-1",
        "-p",
        operation_parameters,
    ];
    cfy.assert_output(&start, &["clay below clay, 15 letters", "execution succeeded"]);

    // The secret has been used in all these places, but is not stored in plain text in any file or table.
    let files = |text: &str| {
        let result = Command::new("grep")
            .args(["-rlaF", text])
            .arg(test.dir().join("cluster"))
            .output();
        String::from_utf8_lossy(&result.unwrap().stdout).into_owned()
    };
    assert_eq!(files(SECRET_VALUE), "");
    assert!(
        files("gate_code").contains("cluster"),
        "the search must cover the cluster's files"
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
    assert_eq!(tables(SECRET_VALUE).await, [""; 0]);
    assert!(tables("gate_code").await.contains(&"executions".to_owned()));

    resource_inputs::check_resource_inputs_and_check_results(&client).await;

    cfy.assert_output(
        &["uninstall", "plot-1", "--force"],
        &["execution succeeded", "Deployment deleted"],
    );
    cfy.assert_output(&["deployments", "outputs", "plant-1"], &["`plot-1` was not found"]);
    let function = json!({"deployment_id": "plant-1", "payload": {"get_capability": ["plot-1", "soil"]}});
    let rejected = call(&client, "POST", "/api/v3.1/evaluate/functions", function).await;
    assert!(
        rejected.as_ref().is_err_and(|error| error.contains("not_found_error")),
        "{rejected:?}"
    );
}
