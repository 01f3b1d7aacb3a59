//! Identifies everything besides its request that an update's plan depends on. This module does no I/O.

use conclave_model::{AffectedInstances, InstanceAction};
use conclave_store::DeploymentRows;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ChangedFiles, Preview};
use crate::error::{UpdateError, internal_error};

/// The digests of the parts that a refusal can name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    blueprint: String,
    deployment: String,
    instances: String,
    effect: String,
}

impl Fingerprint {
    /// The rows and plans must come from the database, which gives their keys a fixed order.
    pub(super) fn new(
        rows: &DeploymentRows,
        given_inputs: &Value,
        declared: &Value,
        files: &ChangedFiles,
        preview: &Preview,
    ) -> Result<Self, UpdateError> {
        let current = &rows.deployment;
        let instances = Vec::from_iter(rows.instances.iter().map(|instance| (&instance.id, &instance.state)));
        let effect = [&preview.affected, &preview.possibly_affected, &preview.pending];
        let definitions = Vec::from_iter(
            rows.nodes
                .iter()
                .map(|node| (&node.id, &node.plugins, &node.properties)),
        );
        Ok(Self {
            blueprint: digest(&(declared, files.new_digests()))?,
            deployment: digest(&(&current.blueprint_id, &current.inputs, given_inputs, definitions))?,
            instances: digest(&instances)?,
            effect: digest(&effect.map(|groups| comparable_effect(groups)))?,
        })
    }

    /// Returns what has changed since a stored fingerprint, as a clause.
    #[must_use]
    pub fn change_since(&self, stored: &Value) -> Option<&'static str> {
        let earlier: Self = conclave_model::stored::read(stored);
        [
            (
                self.deployment != earlier.deployment,
                "the deployment's blueprint, inputs or plugins have changed",
            ),
            (
                self.blueprint != earlier.blueprint,
                "the new blueprint has been replaced",
            ),
            (
                self.instances != earlier.instances,
                "the deployment's instances have changed",
            ),
            (self.effect != earlier.effect, "the update would affect other instances"),
        ]
        .into_iter()
        .find_map(|(has_changed, clause)| has_changed.then_some(clause))
    }
}

/// Returns the groups without the IDs that are random until the update creates their instances.
#[must_use]
pub fn comparable_effect(groups: &[AffectedInstances]) -> impl Serialize + PartialEq {
    let mut comparable = Vec::new();
    for group in groups {
        let is_new = group.action == InstanceAction::Add;
        let deployment = group.deployment_id.as_ref().filter(|_| !is_new);
        comparable.push((group.action, deployment, &group.node_id, group.instance_ids.len()));
    }
    comparable.sort_unstable();
    comparable
}

fn digest(value: &impl Serialize) -> Result<String, UpdateError> {
    let text = serde_json::to_vec(value).map_err(internal_error)?;
    Ok(blake3::hash(&text).to_string())
}
