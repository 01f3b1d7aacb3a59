//! Deployment updates. They are planned when they are requested, and applied as effects of the update workflow.

mod plan;
mod plugins;

use std::collections::BTreeSet;

use conclave_auth::{new_secret, secret_hash};
use conclave_store::{NewExecution, NewUpdate, SideEffects, StoreError, TenantUser};
use conclave_types::ExecutionId;
use conclave_workflow::{Effect, GraphOutcome, Phase, UpdateDiff};
use serde_json::{Value, json};
use uuid::Uuid;

pub use plan::UpdatePlan;

use crate::assumptions::Assumptions;
use crate::error::{UpdateError, internal_error};
use crate::handle::Executor;
use crate::run::{Run, StopReason, UPDATE};

/// Seconds for which independent operations continue after a failure.
const WAIT_AFTER_FAIL: i32 = 600;

/// A request to update a deployment.
#[derive(Debug, Clone)]
pub struct UpdateDeploymentRequest {
    /// The requesting user, in the deployment's tenant.
    pub reader: TenantUser,
    /// The user's database ID.
    pub creator: i32,
    /// The deployment's ID.
    pub deployment: String,
    /// The workflow's parameters. If `blueprint_id` is null, the deployment keeps its blueprint.
    pub parameters: Value,
    /// The execution group in which the update is queued.
    pub group: Option<Uuid>,
}

/// Returns the ID of the plugins update that a deployment update belongs to, if any.
fn plugins_update(parameters: &Value) -> Option<Uuid> {
    parameters["plugins_update_id"].as_str()?.parse().ok()
}

impl Executor {
    /// Plans an update against the deployment's current state. Nothing is changed.
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub async fn plan_update(&self, request: &UpdateDeploymentRequest) -> Result<UpdatePlan, UpdateError> {
        let (store, reader) = (self.store(), &request.reader);
        let rows = store.deployment_rows_get(&reader.tenant, &request.deployment).await?;
        let blueprint = request.parameters["blueprint_id"].as_str();
        let blueprint = blueprint
            .or(rows.deployment["blueprint_id"].as_str())
            .unwrap_or_default();
        let declared = match plugins_update(&request.parameters) {
            Some(id) => store.plugins_update_plan_get(id).await?,
            None => store.blueprint_plan_get(&reader.tenant, blueprint).await?,
        };
        let assumed = Assumptions::with_secrets(store.secret_keys(&reader.tenant, &reader.user).await?);
        let parameters = request.parameters.clone();
        // Planning time grows with the deployment's size, so planning must not block an async worker thread.
        let work = move || plan::build_update_plan(&rows, &declared, &parameters, assumed);
        conclave_runtime::compute(work).await.map_err(internal_error)?
    }

    /// Stores a planned update and returns its ID. Unless it is a preview, some manager then runs it.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if another execution of the deployment is active.
    pub async fn update_create(
        &self,
        request: &UpdateDeploymentRequest,
        plan: UpdatePlan,
        side_effects: SideEffects,
    ) -> Result<String, StoreError> {
        let (tenant, deployment) = (&request.reader.tenant, &request.deployment);
        let current = self.store().deployment_get(tenant, deployment).await?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let flag = |name: &str| request.parameters[name] == Value::Bool(true);
        let old_blueprint = text(&current["blueprint_id"]);
        let new_blueprint = request.parameters["blueprint_id"].as_str().map(str::to_owned);
        let new = NewUpdate {
            id: format!("{deployment}-{}", Uuid::new_v4()),
            tenant: tenant.clone(),
            deployment: deployment.clone(),
            creator: request.creator,
            new_blueprint: new_blueprint.unwrap_or_else(|| old_blueprint.clone()),
            old_blueprint,
            old_inputs: current["inputs"].clone(),
            new_inputs: plan.inputs,
            runtime_only_evaluation: flag("runtime_only_evaluation"),
            side_effects,
            plugins_update: plugins_update(&request.parameters),
            planned: plan.start.planned,
        };
        let mut parameters = request.parameters.clone();
        parameters["update_id"] = json!(new.id);
        parameters["blueprint_id"] = json!(new.new_blueprint);
        let execution = NewExecution {
            id: ExecutionId(Uuid::new_v4()),
            tenant: tenant.clone(),
            deployment: deployment.clone(),
            workflow: UPDATE.into(),
            parameters,
            creator: request.creator,
            is_dry_run: false,
            allow_custom_parameters: true,
            force: false,
            ignore_dependents: flag("force"),
            queue: false,
            scheduled_for: None,
            group: request.group,
            wait_after_fail: WAIT_AFTER_FAIL,
            token_hash: secret_hash(&new_secret(32)),
        };
        let execution = (!flag("preview")).then_some(&execution);
        self.store().update_create(&new, execution).await?;
        Ok(new.id)
    }
}

impl Run {
    /// Plans the update, retrying while the database is unavailable.
    async fn plan_update_with_retry(&self, request: &UpdateDeploymentRequest) -> Result<UpdatePlan, StopReason> {
        let try_plan = || async {
            match self.executor.plan_update(request).await {
                Err(UpdateError::Store(error)) => Err(error),
                other => Ok(other),
            }
        };
        let plan = self.retry(try_plan).await?;
        plan.map_err(|error| StopReason::Fatal(error.to_string()))
    }

    /// Applies an effect of an update. This is idempotent, because an earlier owner of the execution may already have
    /// applied it.
    pub(crate) async fn apply_update_effect(&self, effect: Effect) -> Result<Phase, StopReason> {
        let (store, claim) = (self.store(), &self.claim);
        let stored = || async {
            store
                .update_for_execution(claim)
                .await?
                .ok_or_else(|| StoreError::not_found("DeploymentUpdate", claim.id))
        };
        match effect {
            Effect::StartUpdate if self.retry(stored).await?.difference.is_none() => {
                let request = UpdateDeploymentRequest {
                    reader: TenantUser {
                        tenant: claim.tenant.clone(),
                        user: claim.creator.clone(),
                    },
                    creator: 0,
                    deployment: claim.deployment.clone(),
                    parameters: claim.parameters.clone(),
                    group: None,
                };
                let plan = self.plan_update_with_retry(&request).await?;
                self.retry(|| store.update_start(claim, &plan.start)).await?;
            }
            Effect::StartUpdate => {}
            Effect::FinishUpdate => self.retry(|| store.update_end(claim, true)).await?,
            _ => self.retry(|| store.update_end(claim, false)).await?,
        }
        let difference = self.retry(stored).await?.difference.unwrap_or_default();
        let difference: UpdateDiff =
            serde_json::from_value(difference).map_err(|error| StopReason::Fatal(error.to_string()))?;
        Ok(Phase {
            name: format!("{effect:?}"),
            outcome: GraphOutcome::Succeeded,
            ignored_failures: BTreeSet::new(),
            instances: BTreeSet::new(),
            difference: Some(difference),
        })
    }
}
