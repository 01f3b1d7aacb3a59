//! Fuzzes deployment planning. Any plan must produce a deployment plan or an error, and the deployment plan must
//! support scaling and updates.

#![no_main]

use conclave_blueprint::deployment::{DeploymentRequest, ManagerLookup, deployment_plan};
use conclave_blueprint::modification::{Change, Changes, ModificationInput, modify};
use conclave_blueprint::update::Update;
use conclave_blueprint::{BlueprintError, Map, Value, parse};
use conclave_fuzz::{Files, SequentialIds};
use libfuzzer_sys::fuzz_target;

/// Maximum number of instances for which updates and scaling are tested. It keeps each run short.
const MAX_INSTANCES: usize = 2_000;

struct AllSecrets;

impl ManagerLookup for AllSecrets {
    fn has_secret(&self, _: &str) -> Result<Option<bool>, BlueprintError> {
        Ok(Some(true))
    }
}

// The file `1.yaml` in the fuzz input holds the deployment's inputs.
fuzz_target!(|input: &str| {
    let files = Files::new(input);
    let Ok(plan) = parse("blueprint.yaml", &files) else {
        return;
    };
    let input_json = files.text("1.yaml").and_then(|text| conclave_yaml::to_json(text).ok());
    let inputs = input_json
        .map(Value::from)
        .and_then(|value| value.as_map().cloned())
        .unwrap_or_default();
    for runtime_only in [false, true] {
        for inputs in [Map::new(), inputs.clone()] {
            let request = DeploymentRequest {
                inputs,
                runtime_only,
                auto_correct: true,
                taken_ids: Vec::new(),
            };
            let mut ids = SequentialIds::default();
            let Ok(deployed) = deployment_plan(&plan, &request, &AllSecrets, &mut ids) else {
                continue;
            };
            let _ = deployed.to_json();
            if deployed.instances.len() > MAX_INSTANCES {
                continue;
            }
            assert!(
                Update::between(&(&deployed.plan).into(), &deployed.plan)
                    .steps
                    .is_empty()
            );
            for (name, instances) in deployed.plan.nodes.iter().map(|node| (&node.name, 3)).take(4) {
                let change = Change {
                    instances,
                    ..Change::default()
                };
                let changes = Changes([(name.clone(), change)].into_iter().collect());
                let input = ModificationInput {
                    nodes: &deployed.plan.nodes,
                    previous_nodes: &deployed.plan.nodes,
                    scaling_groups: &deployed.plan.scaling_groups,
                    instances: &deployed.instances,
                };
                if let Ok(modification) = modify(&input, &changes, &mut ids) {
                    let _ = modification.instances_after_finish(&deployed.instances);
                }
            }
        }
    }
});
