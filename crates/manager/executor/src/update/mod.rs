//! Deployment updates. They are planned when they are requested, and applied as effects of the update workflow.

mod changed_code;
mod changed_files;
mod changed_inputs;
mod components;
mod fingerprint;
mod given_inputs;
mod outcome;
mod plan;
mod preview;

use std::collections::HashSet;

use conclave_auth::{new_execution_token, secret_hash};
use conclave_model::{BlueprintId, DEFAULT_WAIT_AFTER_FAIL, DeploymentId, StartUpdate, TenantName};
use conclave_store::{ApprovalRule, UpdateReview, WritableResource};
use conclave_store::{DeploymentRows, NewExecution, NewUpdate, SideEffects, StoreError, StoredBlueprint, TenantUser};
use conclave_types::ExecutionId;
use conclave_workflow::{Effect, Phase, UpdateDiff};
use serde_json::{Value, json};
use uuid::Uuid;

pub use changed_files::ChangedFiles;
use changed_files::FileDigests;
pub use components::PlannedComponent;
pub use fingerprint::comparable_effect;
pub use plan::UpdatePlan;
pub use preview::{Preview, preview_creation};

use crate::error::{UpdateError, internal_error};
use crate::handle::Executor;
use crate::run::{Run, StopReason, UPDATE};

/// A request to update a deployment.
#[derive(Debug, Clone)]
pub struct UpdateDeploymentRequest {
    /// The requesting user, in the deployment's tenant.
    pub reader: TenantUser,
    /// The deployment's ID.
    pub deployment: DeploymentId,
    /// The workflow's parameters. If `blueprint_id` is null, the deployment keeps its blueprint.
    pub parameters: StartUpdate,
    /// The update of plugins that this update is part of. It provides the new plan.
    pub plugins_update: Option<Uuid>,
    /// The execution group in which the update is queued.
    pub group: Option<Uuid>,
}

/// The parameters of an update's execution.
#[derive(serde::Serialize, serde::Deserialize)]
struct UpdateParameters {
    #[serde(flatten)]
    settings: StartUpdate,
    update_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    plugins_update_id: Option<Uuid>,
}

/// Planning time grows with the deployment's size, so planning must not block an async worker thread.
async fn plan_in_background(
    rows: DeploymentRows,
    given_inputs: Value,
    declared: Value,
    settings: StartUpdate,
    secrets: HashSet<String>,
    files: ChangedFiles,
    plugins_update_id: Option<Uuid>,
) -> Result<UpdatePlan, UpdateError> {
    let parameters = UpdateParameters {
        settings,
        update_id: String::new(),
        plugins_update_id,
    };
    let work = move || plan::build_update_plan(&rows, &given_inputs, &declared, &parameters, &secrets, &files);
    conclave_runtime::compute(work).await.map_err(internal_error)?
}

impl Executor {
    /// Plans an update against the deployment's current state. Nothing is changed.
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub async fn plan_update(&self, request: &UpdateDeploymentRequest) -> Result<UpdatePlan, UpdateError> {
        let store = self.store();
        let reader = &request.reader;
        let rows = store.deployment_rows_get(&reader.tenant, &request.deployment).await?;
        let blueprint = request
            .parameters
            .blueprint_id
            .as_ref()
            .unwrap_or(&rows.deployment.blueprint_id);
        let declared = match request.plugins_update {
            Some(id) => store.plugins_update_plan_get(id).await?,
            None => store.blueprint_plan_get(&reader.tenant, blueprint).await?,
        };
        let secrets = store.secret_keys(reader).await?;
        let files = self.changed_files(&rows, &reader.tenant, blueprint).await?;
        let given_inputs = self.given_inputs(&rows.deployment).await?;
        let planning = plan_in_background(
            rows,
            given_inputs,
            declared,
            request.parameters.clone(),
            secrets,
            files,
            request.plugins_update,
        );
        match planning.await {
            Err(error) => Err(Box::pin(self.with_consenting_command(request, error)).await),
            planned => planned,
        }
    }

    /// Compares the files of a deployment's blueprint with those of another stored blueprint.
    ///
    /// # Errors
    /// Fails if a blueprint does not exist, or the database or the file store is unavailable.
    pub async fn changed_files(
        &self,
        rows: &DeploymentRows,
        tenant: &TenantName,
        blueprint: &BlueprintId,
    ) -> Result<ChangedFiles, StoreError> {
        if *blueprint == rows.deployment.blueprint_id {
            return Ok(ChangedFiles::default());
        }
        let store = self.store();
        let deployment = store.deployment_info_get(tenant, &rows.deployment.id).await?;
        let old = self.file_digests(&deployment.blueprint).await?;
        let new = self
            .file_digests(&store.blueprint_locate(tenant, blueprint).await?)
            .await?;
        Ok(ChangedFiles::between(&old, &new))
    }

    async fn file_digests(&self, blueprint: &StoredBlueprint) -> Result<FileDigests, StoreError> {
        let workdirs = &self.inner.options.workdirs;
        let files = workdirs.blueprint_digests(&blueprint.tenant, &blueprint.id).await;
        let files = files.map_err(|error| StoreError::Unavailable(error.to_string()))?;
        Ok(changed_files::with_relative_paths(files, &blueprint.main_file_name))
    }

    /// Plans an update to the blueprint plan `declared`, as if exactly these secrets existed.
    ///
    /// # Errors
    /// See [`UpdateError`].
    pub async fn plan_update_of(
        &self,
        rows: DeploymentRows,
        declared: Value,
        parameters: StartUpdate,
        secrets: HashSet<String>,
        files: ChangedFiles,
    ) -> Result<UpdatePlan, UpdateError> {
        let given_inputs = self.given_inputs(&rows.deployment).await?;
        plan_in_background(rows, given_inputs, declared, parameters, secrets, files, None).await
    }

    /// Stores a planned update and returns its ID. Unless it is a preview, some manager then runs it. `review`
    /// gets the request and the fingerprint here.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if another execution of the deployment is active.
    pub async fn update_create(
        &self,
        target: &WritableResource<DeploymentId>,
        request: &UpdateDeploymentRequest,
        plan: UpdatePlan,
        side_effects: SideEffects,
        review: UpdateReview,
    ) -> Result<String, StoreError> {
        let tenant = &request.reader.tenant;
        let deployment = &request.deployment;
        let current = self.store().deployment_get(tenant, deployment).await?;
        let mut settings = request.parameters.clone();
        settings.update_plugins.get_or_insert(true);
        let new = NewUpdate {
            id: format!("{deployment}-{}", Uuid::new_v4()),
            deployment: target.clone(),
            new_blueprint: settings
                .blueprint_id
                .get_or_insert(current.blueprint_id.clone())
                .to_string(),
            old_blueprint: current.blueprint_id.0,
            old_inputs: current.inputs,
            new_inputs: plan.inputs,
            runtime_only_evaluation: *settings
                .runtime_only_evaluation
                .get_or_insert(current.runtime_only_evaluation),
            side_effects,
            plugins_update: request.plugins_update,
            planned: plan.start.planned,
            review: UpdateReview {
                request: request.parameters.preview.then(|| request.parameters.clone()),
                fingerprint: Some(json!(plan.fingerprint)),
                ..review
            },
        };
        let parameters = json!(UpdateParameters {
            settings,
            update_id: new.id.clone(),
            plugins_update_id: request.plugins_update
        });
        let execution = NewExecution {
            id: ExecutionId(Uuid::new_v4()),
            deployment: target.clone(),
            workflow: UPDATE.into(),
            parameters,
            creator: target.user_id(),
            is_dry_run: false,
            allow_custom_parameters: true,
            force: false,
            ignore_dependents: request.parameters.force,
            // A plugin update waits for a busy deployment.
            queue: request.plugins_update.is_some(),
            approval: ApprovalRule::IfLabelled,
            scheduled_for: None,
            group: request.group,
            wait_after_fail: DEFAULT_WAIT_AFTER_FAIL,
            token_hash: secret_hash(&new_execution_token()),
        };
        let execution = (!request.parameters.preview).then_some(&execution);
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
        let store = self.store();
        let claim = &self.claim;
        let stored = || async {
            store
                .update_for_execution(claim)
                .await?
                .ok_or_else(|| StoreError::not_found("DeploymentUpdate", claim.id))
        };
        match effect {
            Effect::StartUpdate if self.retry(stored).await?.difference.is_none() => {
                let stored: UpdateParameters = serde_json::from_value(claim.parameters.clone())
                    .map_err(|error| StopReason::Fatal(error.to_string()))?;
                let request = UpdateDeploymentRequest {
                    reader: TenantUser {
                        tenant: claim.tenant.clone(),
                        user: claim.creator.clone(),
                    },
                    deployment: claim.deployment.clone(),
                    parameters: stored.settings,
                    plugins_update: stored.plugins_update_id,
                    group: None,
                };
                let plan = self.plan_update_with_retry(&request).await?;
                let accepted = self.retry(|| store.accepted_fingerprint(claim)).await?;
                if let Some(change) = accepted.and_then(|accepted| plan.fingerprint.change_since(&accepted)) {
                    return Err(StopReason::Fatal(format!(
                        "the update has changed nothing, because {change} since its preview. Request it again"
                    )));
                }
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
            difference: Some(difference),
            ..Phase::succeeded(format!("{effect:?}"))
        })
    }
}
