//! Deployment updates and their previews (docs/applications/deployment-updates.md).

use std::collections::HashMap;

use conclave_auth::Permission;
use conclave_blueprint::deployment::evaluate_settings;
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_executor::{Executor, UpdateDeploymentRequest, UpdatePlan};
use conclave_model::stored::{self, PlanMetadata};
use conclave_model::{
    Deployment, DeploymentId, DeploymentUpdate, ErrorCode, NodeInstance, NodeInstanceId, StartUpdate, TenantName,
    UpdateEffect, UpdateId,
};
use conclave_store::{
    COMPONENT_LABEL, DeploymentInfo, SideEffects, StoreError, UpdateReview, WritableResource, check_only,
};
use conclave_types::ALLOW_REINSTALL_LABEL;

use crate::component_preview::uninstalled_instances;
use crate::deployment_factory::read_section;
use crate::{Error, Result, Session, declared_labels, declared_name, default_schedules, input_references};

/// An update that has passed all validation.
pub(crate) struct PlannedUpdate {
    target: WritableResource<DeploymentId>,
    pub(crate) request: UpdateDeploymentRequest,
    pub(crate) plan: UpdatePlan,
    side_effects: SideEffects,
    pub(crate) preview: UpdateEffect,
}

/// A deployment before or after an update, as the functions in its labels and its name see it.
pub(crate) struct Version {
    pub(crate) info: DeploymentInfo,
    /// What the blueprint declares, with the inputs substituted.
    pub(crate) metadata: PlanMetadata,
}

impl Session {
    pub async fn update_start(&self, deployment: DeploymentId, request: StartUpdate) -> Result<DeploymentUpdate> {
        if !request.preview {
            self.authorize(Permission::DeploymentUpdateCreate)?;
        }
        // Planning takes too long for a check. The preview does it.
        if check_only::is_active() {
            self.store
                .update_check_admission(&self.modifiable(&deployment).await?)
                .await?;
            check_only::stop().await;
        }
        let planned = self.plan_update(deployment, request).await?;
        let id = self.store_update(planned, None).await;
        self.update_get(id.map_err(|error| error.conflict_as(ErrorCode::ExistingRunningExecution))?)
            .await
    }

    /// Stores a preview, or an update with its execution. `preview_id` is the preview that the update applies.
    pub(crate) async fn store_update(&self, planned: PlannedUpdate, preview_id: Option<UpdateId>) -> Result<UpdateId> {
        let PlannedUpdate {
            target,
            request,
            plan,
            side_effects,
            preview,
        } = planned;
        let review = UpdateReview {
            effect: Some(preview),
            preview_id,
            ..UpdateReview::default()
        };
        let id = self
            .executor
            .update_create(&target, &request, plan, side_effects, review);
        Ok(id.await?.into())
    }

    /// Returns an update with its plan. Lists omit the plan, because it is as large as the deployment.
    pub async fn update_get(&self, id: UpdateId) -> Result<DeploymentUpdate> {
        let mut update: DeploymentUpdate = self.read(&id).await?;
        let details = self.store.update_details_get(&id).await?;
        update.deployment_plan = details.plan;
        update.labels_to_delete = details.former_labels;
        update.new_display_name = details.new_display_name;
        let effect = details.effect;
        update.affected_instances = effect.affected;
        update.possibly_affected_instances = effect.possibly_affected;
        update.pending_instances = effect.pending;
        update.changed_code = effect.changed_code;
        update.old_given_inputs = match details.old_given_inputs {
            Some(recorded) => Some(recorded),
            None => Some(self.infer_old_given_inputs(&update).await?),
        };
        Ok(update)
    }

    async fn infer_old_given_inputs(&self, update: &DeploymentUpdate) -> Result<serde_json::Value> {
        let tenant = &update.owner.tenant_name;
        match self.store.blueprint_plan_get(tenant, &update.old_blueprint_id).await {
            Ok(plan) if plan.is_object() => Ok(Executor::infer_old_given_inputs(update, plan).await?),
            // Without the old blueprint, no input is known to come from a default.
            Ok(_) | Err(StoreError::NotFound(_)) => Ok(update.old_inputs.clone()),
            Err(error) => Err(error.into()),
        }
    }

    /// Validates an update, and computes its plan and its changes to labels and schedules.
    pub(crate) async fn plan_update(
        &self,
        deployment: DeploymentId,
        mut parameters: StartUpdate,
    ) -> Result<PlannedUpdate> {
        let target = self.modifiable(&deployment).await?;
        let reader = self.reader()?;
        let current: Deployment = self.read(&deployment).await?;
        if let Some(blueprint) = &parameters.blueprint_id {
            self.usable_blueprint(blueprint).await?;
        }
        self.reject_masked_values(&deployment, "inputs", &parameters.inputs)
            .await?;
        let blueprint = parameters.blueprint_id.as_ref().unwrap_or(&current.blueprint_id);
        self.reject_decimal_update(&deployment, blueprint, &parameters.inputs)
            .await?;
        let is_changed = |(name, value): &(&String, &serde_json::Value)| current.inputs.get(*name) != Some(*value);
        self.authorize_string_functions("inputs", parameters.inputs.iter().filter(is_changed))?;
        if !parameters.reinstall_list.is_empty() {
            let instances = self
                .store
                .deployment_rows_get(&reader.tenant, &deployment)
                .await?
                .instances;
            parameters.reinstall_list = instances_to_reinstall(&deployment, &parameters.reinstall_list, &instances)?;
        }
        // Version 0.6 would take the absence of this parameter for consent.
        if current.labels.iter().all(|label| label.key != ALLOW_REINSTALL_LABEL) {
            parameters.reinstall_on_failure.get_or_insert(false);
        }
        let request = UpdateDeploymentRequest {
            reader,
            deployment,
            parameters,
            plugins_update: None,
            group: None,
        };
        let mut plan = self.executor.plan_update(&request).await?;
        let declared_inputs = &plan.inputs;
        let mut reset = request.parameters.reset_inputs.iter();
        if let Some(name) = reset.find(|name| declared_inputs.get(name).or(current.inputs.get(name)).is_none()) {
            return Err(Error::bad_request(format!("reset_inputs: there is no input {name}")));
        }
        self.authorize_policy_changes(&current, plan.plan()).await?;
        reject_invalid_policy_inputs(plan.plan(), &current.inputs, &plan.inputs)?;
        let blueprint = request
            .parameters
            .blueprint_id
            .as_ref()
            .unwrap_or(&current.blueprint_id);
        if *blueprint == current.blueprint_id {
            // These values were accepted earlier, so the deletion of a resource that they name must not block updates.
            let is_unchanged = |name: &str| plan.inputs.get(name) == current.inputs.get(name);
            plan.references.retain(|reference| !is_unchanged(&reference.name));
        }
        input_references::check(self, &request.reader, &plan.references).await?;
        let side_effects = Box::pin(self.side_effects(&request, &current, &plan)).await?;
        if plan.inputs != current.inputs {
            self.record_sent_secrets(&request.deployment, &plan.inputs).await?;
        }
        if current.labels.iter().any(|label| label.key == COMPONENT_LABEL) {
            let mut child = self
                .store
                .deployment_info_get(&request.reader.tenant, &request.deployment)
                .await?;
            child.inputs = plan.inputs.clone();
            let declared = self
                .plan(&self.usable_blueprint(blueprint).await?.owner.tenant_name, blueprint)
                .await?;
            self.check_secret_inputs(&declared, &child).await?;
        }
        let own = std::mem::take(&mut plan.preview);
        let preview = self.preview_tree(&request.deployment, blueprint, &plan.inputs, &request.parameters, own);
        let preview = Box::pin(preview).await?;
        if !request.parameters.preview {
            for (deployment, instances) in uninstalled_instances(&request.deployment, &preview) {
                let protections = self.store.protections_for(&request.reader, &deployment.into()).await?;
                protections.check_uninstall(instances)?;
            }
        }
        Ok(PlannedUpdate {
            target,
            request,
            plan,
            side_effects,
            preview,
        })
    }

    /// Returns an update's changes to the name, labels and schedules that blueprints declare.
    pub(crate) async fn side_effects(
        &self,
        request: &UpdateDeploymentRequest,
        current: &Deployment,
        plan: &UpdatePlan,
    ) -> Result<SideEffects> {
        let tenant = &request.reader.tenant;
        let [old, new] = self.versions(request, current, plan).await?;
        let given = self.store.given_record_get(tenant, &current.id).await?.values;
        let changes = declared_labels::changes(self, current, &given, [&old, &new]).await?;
        self.check_new_labels(&changes.added).await?;
        let rename = declared_name::change(self, current, &given, [&old, &new]).await?;
        let new_name = rename.as_ref().map(|rename| &rename.to);
        let names = serde_json::json!([new_name, changes.added.free_values()]);
        self.reject_secrets_in("display_name or labels", &names, Some(&new.info.blueprint.id))
            .await?;
        let labels = changes.added.created_by(self.username());
        self.store
            .deployment_parents_check(tenant, &current.id, &labels)
            .await?;
        let (schedules, former_schedules) =
            default_schedules::changes(self, request, current, &old.metadata.deployment_settings, &new.metadata)
                .await?;
        Ok(SideEffects {
            labels,
            former_labels: changes.removed,
            given_labels: changes.given,
            rename,
            schedules,
            former_schedules,
        })
    }

    /// Returns a deployment before and after an update.
    async fn versions(
        &self,
        request: &UpdateDeploymentRequest,
        current: &Deployment,
        plan: &UpdatePlan,
    ) -> Result<[Version; 2]> {
        let tenant = &request.reader.tenant;
        let mut info = self.store.deployment_info_get(tenant, &current.id).await?;
        // A new deployment has no name yet when these functions are evaluated.
        info.display_name = current.id.to_string();
        let old = Version {
            info: info.clone(),
            metadata: self.current_metadata(tenant, current).await?,
        };
        info.inputs = plan.inputs.clone();
        if let Some(blueprint) = &request.parameters.blueprint_id {
            info.blueprint = self.store.blueprint_locate(tenant, blueprint).await?;
        }
        let metadata = stored::read(plan.plan());
        Ok([old, Version { info, metadata }])
    }

    /// Returns the labels and settings that a deployment's blueprint declares for its current inputs.
    async fn current_metadata(&self, tenant: &TenantName, deployment: &Deployment) -> Result<PlanMetadata> {
        let plan = match self.store.plan_ahead_of_blueprint(tenant, &deployment.id).await? {
            Some(plan) => {
                let parsed = conclave_runtime::compute(move || Plan::from_json(&plan)).await?;
                parsed.map_err(|error| Error::internal(error.to_string()))?
            }
            None => self.plan(tenant, &deployment.blueprint_id).await?,
        };
        let inputs = PlanValue::from(&deployment.inputs)
            .as_map()
            .cloned()
            .unwrap_or_default();
        let (labels, settings) = match evaluate_settings(&plan, inputs, deployment.runtime_only_evaluation) {
            Ok(evaluated) => (evaluated.labels, evaluated.deployment_settings),
            // The inputs of a component or an imported deployment may only work at run time, so the calls remain.
            Err(_) => (plan.labels, plan.deployment_settings),
        };
        Ok(PlanMetadata {
            labels: read_section(&labels),
            deployment_settings: read_section(&settings),
            ..PlanMetadata::default()
        })
    }
}

/// Returns the instances that a request names, by their own IDs or by those of their nodes.
fn instances_to_reinstall(
    deployment: &DeploymentId,
    names: &[NodeInstanceId],
    instances: &[NodeInstance],
) -> Result<Vec<NodeInstanceId>> {
    let mut by_name = HashMap::<&str, Vec<&NodeInstanceId>>::new();
    for instance in instances {
        by_name.entry(instance.node_id.as_str()).or_default().push(&instance.id);
    }
    for instance in instances {
        by_name.insert(instance.id.as_str(), vec![&instance.id]);
    }
    let mut selected = Vec::new();
    for name in names {
        let unknown = || {
            Error::bad_request(format!(
                "reinstall_list: {deployment} has no node instance or node {name}"
            ))
        };
        selected.extend(by_name.get(name.as_str()).ok_or_else(unknown)?.iter().copied().cloned());
    }
    Ok(selected)
}

/// Rejects new inputs that would deactivate a policy. The upload has validated everything but the inputs.
fn reject_invalid_policy_inputs(
    plan: &serde_json::Value,
    old: &serde_json::Value,
    new: &serde_json::Value,
) -> Result<()> {
    let errors = |inputs| {
        let policies = conclave_policies::parse_policies(plan, Some(inputs), &Default::default());
        Vec::from_iter(
            policies
                .into_iter()
                .filter_map(|policy| Some(policy.err()?.to_string())),
        )
    };
    let earlier = errors(old);
    match errors(new).into_iter().find(|error| !earlier.contains(error)) {
        Some(error) => Err(Error::bad_request(error)),
        None => Ok(()),
    }
}
