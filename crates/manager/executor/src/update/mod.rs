//! Updates of deployments: looked ahead for whoever asks, and carried out as effects of their workflow.

mod outlook;
mod plugins;

use std::collections::BTreeSet;

use conclave_auth::{new_secret, secret_hash};
use conclave_store::{NewExecution, NewUpdate, Reader, SideEffects, StoreError};
use conclave_types::ExecutionId;
use conclave_workflow::{Difference, Effect, Phase, Verdict};
use serde_json::{Value, json};
use uuid::Uuid;

pub use outlook::Outlook;

use crate::assumptions::Assumptions;
use crate::error::{UpdateError, defect};
use crate::handle::Executor;
use crate::run::{Run, Stop, UPDATE};

/// Seconds that independent operations go on after a failure.
const WAIT_AFTER_FAIL: i32 = 600;

/// A wish to update a deployment.
#[derive(Debug, Clone)]
pub struct UpdateOrder {
    /// Who wants it, in the deployment's tenant.
    pub reader: Reader,
    /// The user's row.
    pub creator: i32,
    /// The deployment's id.
    pub deployment: String,
    /// The parameters of the workflow. `blueprint_id` may be null: it stays as it is then.
    pub parameters: Value,
    /// The group of executions in which it waits for its turn.
    pub group: Option<Uuid>,
}

/// The update of plugins that an update is a part of.
fn plugins_update(parameters: &Value) -> Option<Uuid> {
    parameters["plugins_update_id"].as_str()?.parse().ok()
}

impl Executor {
    /// What an update would do to the deployment as it is now. Nothing is changed.
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub async fn update_foresee(&self, order: &UpdateOrder) -> Result<Outlook, UpdateError> {
        let (store, reader) = (self.store(), &order.reader);
        let rows = store.deployment_rows_get(&reader.tenant, &order.deployment).await?;
        let blueprint = order.parameters["blueprint_id"].as_str();
        let blueprint = blueprint
            .or(rows.deployment["blueprint_id"].as_str())
            .unwrap_or_default();
        let declared = match plugins_update(&order.parameters) {
            Some(id) => store.plugins_update_plan_get(id).await?,
            None => store.blueprint_plan_get(&reader.tenant, blueprint).await?,
        };
        let assumed = Assumptions::with_secrets(store.secret_keys(&reader.tenant, &reader.user).await?);
        let parameters = order.parameters.clone();
        // The larger the deployment, the longer it takes: not on a thread that others wait for.
        let work = move || outlook::outlook(&rows, &declared, &parameters, assumed);
        conclave_runtime::compute(work).await.map_err(defect)?
    }

    /// Stores an update that was foreseen: as a preview, or to be carried out by some manager from then on. Answers its id.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when another execution of the deployment is active.
    pub async fn update_create(
        &self,
        order: &UpdateOrder,
        outlook: Outlook,
        side_effects: SideEffects,
    ) -> Result<String, StoreError> {
        let (tenant, deployment) = (&order.reader.tenant, &order.deployment);
        let now = self.store().deployment_get(tenant, deployment).await?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let flag = |name: &str| order.parameters[name] == Value::Bool(true);
        let old_blueprint = text(&now["blueprint_id"]);
        let new_blueprint = order.parameters["blueprint_id"].as_str().map(str::to_owned);
        let new = NewUpdate {
            id: format!("{deployment}-{}", Uuid::new_v4()),
            tenant: tenant.clone(),
            deployment: deployment.clone(),
            creator: order.creator,
            new_blueprint: new_blueprint.unwrap_or_else(|| old_blueprint.clone()),
            old_blueprint,
            old_inputs: now["inputs"].clone(),
            new_inputs: outlook.inputs,
            runtime_only_evaluation: flag("runtime_only_evaluation"),
            side_effects,
            plugins_update: plugins_update(&order.parameters),
            foreseen: outlook.start.foreseen,
        };
        let mut parameters = order.parameters.clone();
        parameters["update_id"] = json!(new.id);
        parameters["blueprint_id"] = json!(new.new_blueprint);
        let execution = NewExecution {
            id: ExecutionId(Uuid::new_v4()),
            tenant: tenant.clone(),
            deployment: deployment.clone(),
            workflow: UPDATE.into(),
            parameters,
            creator: order.creator,
            is_dry_run: false,
            allow_custom_parameters: true,
            force: false,
            ignore_users: flag("force"),
            queue: false,
            scheduled_for: None,
            group: order.group,
            wait_after_fail: WAIT_AFTER_FAIL,
            token_hash: secret_hash(&new_secret(32)),
        };
        let execution = (!flag("preview")).then_some(&execution);
        self.store().update_create(&new, execution).await?;
        Ok(new.id)
    }
}

impl Run {
    /// A database that is away is waited for.
    async fn foresee(&self, order: &UpdateOrder) -> Result<Outlook, Stop> {
        let look = || async {
            match self.executor.update_foresee(order).await {
                Err(UpdateError::Store(error)) => Err(error),
                other => Ok(other),
            }
        };
        let outlook = self.patiently(look).await?;
        outlook.map_err(|error| Stop::Impossible(error.to_string()))
    }

    /// Carries out an effect of an update. It was carried out before when an earlier owner came as far.
    pub(crate) async fn update(&self, effect: Effect) -> Result<Phase, Stop> {
        let (store, claim) = (self.store(), &self.claim);
        let stored = || async {
            store
                .update_of(claim)
                .await?
                .ok_or_else(|| StoreError::unknown("DeploymentUpdate", claim.id))
        };
        match effect {
            Effect::StartUpdate if self.patiently(stored).await?.difference.is_none() => {
                let order = UpdateOrder {
                    reader: Reader {
                        tenant: claim.tenant.clone(),
                        user: claim.creator.clone(),
                    },
                    creator: 0,
                    deployment: claim.deployment.clone(),
                    parameters: claim.parameters.clone(),
                    group: None,
                };
                let outlook = self.foresee(&order).await?;
                self.patiently(|| store.update_start(claim, &outlook.start)).await?;
            }
            Effect::StartUpdate => {}
            Effect::FinishUpdate => self.patiently(|| store.update_end(claim, true)).await?,
            _ => self.patiently(|| store.update_end(claim, false)).await?,
        }
        let difference = self.patiently(stored).await?.difference.unwrap_or_default();
        let difference: Difference =
            serde_json::from_value(difference).map_err(|error| Stop::Impossible(error.to_string()))?;
        Ok(Phase {
            name: format!("{effect:?}"),
            verdict: Verdict::Succeeded,
            passed_over: BTreeSet::new(),
            instances: BTreeSet::new(),
            difference: Some(difference),
        })
    }
}
