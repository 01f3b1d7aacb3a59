//! Dependencies between deployments, secrets and workflow parameters, tested with the unmodified `cfy`.

mod dependencies;
mod imports;
mod parameters;
mod rejected_values;
mod resource_inputs;
mod secrets;

use std::path::PathBuf;

use conclave_chaos_tests::{Cfy, TestCluster};
use serde_json::json;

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

/// Writes a blueprint and its script to a new directory, and returns the blueprint's path.
fn write_blueprint(test: &TestCluster, name: &str, text: &str) -> String {
    let dir: PathBuf = test.dir().join("blueprints").join(name);
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("say.sh"), SAY_SCRIPT).unwrap();
    let file = dir.join("blueprint.yaml");
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

fn install(test: &TestCluster, cfy: &Cfy, id: &str, text: &str, expected_output: &[&str]) {
    let file = write_blueprint(test, id, text);
    cfy.assert_output(&["install", &file, "-b", id, "-d", &format!("{id}-1")], expected_output);
}

/// Creates the secret, and the deployment `plot-1` in the group `plots`.
async fn install_plot(test: &TestCluster) {
    let api = test.api(1);
    api.send("PUT /secrets/gate_code", json!({"value": SECRET_VALUE})).await;
    api.upload("plot", PLOT, &[]).await;
    api.send("PUT /deployments/plot-1", json!({"blueprint_id": "plot"}))
        .await;
    api.run("plot-1", "install", json!({})).await;
    api.send("PUT /deployment-groups/plots", json!({"deployment_ids": ["plot-1"]}))
        .await;
}

/// Installs `plot-1` and `plant-1`, which depends on it. Returns the administrator's command line.
async fn install_plant(test: &TestCluster) -> Cfy {
    install_plot(test).await;
    let cfy = Cfy::admin(test, "gardener", 1);
    install(
        test,
        &cfy,
        "plant",
        PLANT,
        &["sand below clay, 15 letters", "execution succeeded"],
    );
    cfy
}
