//! Finds the inputs that users have given to a deployment. They are inferred if the deployment has no current record.

use conclave_blueprint::deployment::infer_given_inputs;
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_model::{Deployment, DeploymentUpdate};
use serde_json::{Value, json};

use crate::error::{UpdateError, internal_error};
use crate::handle::Executor;
use crate::modification::plan_map;

/// A version of a deployment whose given inputs are not recorded.
struct UnrecordedVersion {
    blueprint_plan: Value,
    inputs: Value,
    /// The given inputs of an outdated record.
    earlier_given_inputs: Value,
    runtime_only_evaluation: bool,
}

impl UnrecordedVersion {
    /// The time grows with the size of the plan, so the inference must not block an async worker thread.
    async fn infer_given_inputs(self) -> Result<Value, UpdateError> {
        let infer = move || {
            let plan = Plan::from_json(&self.blueprint_plan).map_err(internal_error)?;
            let stored = plan_map(&self.inputs);
            let earlier = plan_map(&self.earlier_given_inputs);
            let given = infer_given_inputs(&plan, &stored, &earlier, self.runtime_only_evaluation);
            Ok(PlanValue::from(given).to_json())
        };
        conclave_runtime::compute(infer).await.map_err(internal_error)?
    }
}

impl Executor {
    /// Returns the inputs from which a deployment's blueprint derives its present inputs. Nothing is stored.
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub async fn given_inputs(&self, deployment: &Deployment) -> Result<Value, UpdateError> {
        let store = self.store();
        let tenant = &deployment.owner.tenant_name;
        let record = store.given_record_get(tenant, &deployment.id).await?;
        if record.has_current_inputs {
            return Ok(record.values.inputs);
        }
        let version = UnrecordedVersion {
            blueprint_plan: store.blueprint_plan_get(tenant, &deployment.blueprint_id).await?,
            inputs: deployment.inputs.clone(),
            earlier_given_inputs: record.values.inputs,
            runtime_only_evaluation: deployment.runtime_only_evaluation,
        };
        version.infer_given_inputs().await
    }

    /// Infers the given inputs before an update that version 0.6 has stored, from the plan of its old blueprint.
    ///
    /// # Errors
    /// Fails if the plan is malformed.
    pub async fn infer_old_given_inputs(update: &DeploymentUpdate, old_plan: Value) -> Result<Value, UpdateError> {
        let version = UnrecordedVersion {
            blueprint_plan: old_plan,
            inputs: update.old_inputs.clone(),
            earlier_given_inputs: json!({}),
            runtime_only_evaluation: update.runtime_only_evaluation,
        };
        version.infer_given_inputs().await
    }
}
