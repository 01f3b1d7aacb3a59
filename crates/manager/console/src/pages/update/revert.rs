//! Turns the update form into one that returns to the blueprint and inputs from before an earlier update.

use conclave_blueprint::functions::MASK;
use conclave_model::{Deployment, DeploymentUpdate};
use http::StatusCode;
use serde_json::{Map, Value};

use crate::api::{ApiError, resource_path};
use crate::visitor::Visitor;

/// Returns the update that the URL's `revert` parameter names, if it has one.
pub(super) async fn load_update(
    visitor: &Visitor,
    deployment: &Deployment,
) -> Result<Option<DeploymentUpdate>, ApiError> {
    let id = visitor.param("revert");
    if id.is_empty() {
        return Ok(None);
    }
    let update: DeploymentUpdate = visitor.api.get(&resource_path("deployment-updates", id), &[]).await?;
    if update.deployment_id != deployment.id {
        let message = format!("The update {id} belongs to another deployment.");
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    }
    Ok(Some(update))
}

/// The differences between the current and the earlier given inputs.
pub(super) struct Revert {
    earlier_values: Map<String, Value>,
    /// The inputs that were not given at that time.
    unset: Vec<String>,
}

impl Revert {
    /// `declared` are the inputs of the blueprint that the form has selected.
    pub(super) fn new<'n>(
        update: &DeploymentUpdate,
        deployment: &Deployment,
        declared: impl Iterator<Item = &'n String>,
    ) -> Self {
        let mut earlier_values = Map::new();
        let mut unset = Vec::new();
        let earlier_inputs = update.old_given_inputs.as_ref().unwrap_or(&update.old_inputs);
        let current_inputs = deployment.given_inputs.as_ref().unwrap_or(&deployment.inputs);
        for name in declared {
            match (earlier_inputs.get(name), current_inputs.get(name)) {
                // Two masked values look equal even if they differ.
                (Some(earlier), current) if current != Some(earlier) || is_masked(earlier) => {
                    earlier_values.insert(name.clone(), earlier.clone());
                }
                (None, Some(_)) => unset.push(name.clone()),
                _ => {}
            }
        }
        Self { earlier_values, unset }
    }

    /// Adds the earlier inputs to the body of an update, except those that the user has changed.
    pub(super) fn complete(&self, body: &mut Value) {
        for (name, value) in &self.earlier_values {
            if body["inputs"].get(name).is_none() {
                body["inputs"][name] = value.clone();
            }
        }
        if !self.unset.is_empty() {
            body["reset_inputs"] = self.unset.clone().into();
        }
    }

    /// Rejects a request that would store a mask in place of a secret.
    pub(super) fn check_masked_inputs(&self, changed: &Value) -> Result<(), ApiError> {
        for (name, earlier) in &self.earlier_values {
            if is_masked(changed.get(name).unwrap_or(earlier)) {
                let message = format!("The previous value of {name} is masked. Enter it again, or use get_secret.");
                return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
            }
        }
        Ok(())
    }
}

fn is_masked(value: &Value) -> bool {
    value.to_string().contains(MASK)
}
