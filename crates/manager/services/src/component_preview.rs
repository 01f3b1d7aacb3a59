//! Follows an update into the deployment's components, at every depth (docs/applications/composition.md#updates). It
//! validates each child's new blueprint and inputs, and collects what will happen to the child's instances. Nothing is
//! changed.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use conclave_blueprint::deployment::{DeploymentRequest, deployment_plan};
use conclave_blueprint::functions::redact_secrets;
use conclave_blueprint::{BlueprintError, ErrorClass, MemoryBudget, Plan, Text, Value as PlanValue};
use conclave_executor::component::{ChildAction, ChildFacts, ChildPlan, parse_or_default};
use conclave_executor::{
    Assumptions, Audience, ChangedFiles, DeploymentData, PendingChanges, PlannedComponent, Preview, ReplayableSuffix,
    UpdateError, preview_creation,
};
use conclave_model::{
    AffectedInstances, Deployment, DeploymentId, ErrorCode, InstanceAction, JsonObject, StartUpdate, UpdateEffect,
};
use conclave_runtime::compute;
use conclave_store::{DeploymentInfo, DeploymentRows, Disconnection};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::component_blueprints::{BlueprintFiles, ChildBlueprint};
use crate::component_ids::{Adoptions, check_new_id};
use crate::component_settings::{Evaluator, Settings, UNKNOWN};
use crate::on_demand_preview::{self, Disconnections};
use crate::{Error, Result, Session};

/// Limits that end the preview of a blueprint that contains itself.
const MAX_DEPTH: usize = 20;
const MAX_COMPONENTS: usize = 10_000;

/// A deployment in the tree, as it will be after the update.
struct Parent {
    info: DeploymentInfo,
    files: BlueprintFiles,
    /// The secrets that exist when its components are created.
    secrets: HashSet<String>,
    /// Whether the update may change the value of a secret that it reads.
    has_new_secrets: bool,
    /// Whether it is the result of a reinstall, so that a failure would come after the old one is gone.
    is_reinstalled: bool,
    /// Set if it is updated only under this condition.
    condition: Option<String>,
    depth: usize,
}

/// The new inputs of a child, and the effect on its own instances.
struct ChildPreview {
    inputs: Value,
    preview: Preview,
}

struct TreeWalk<'s> {
    session: &'s Session,
    /// The options that the update passes on to the children.
    options: StartUpdate,
    found: UpdateEffect,
    adoptions: Adoptions,
    disconnections: Disconnections,
    /// The values of the secrets that were read, which must not appear in an error.
    secret_values: Vec<Text>,
    visited: usize,
    /// Limits the plans of all components together.
    budget: Arc<MemoryBudget>,
}

impl Session {
    /// Completes the preview of an update that gives `deployment` this blueprint and these inputs.
    pub(crate) async fn preview_tree(
        &self,
        deployment: &DeploymentId,
        blueprint: &str,
        inputs: &Value,
        parameters: &StartUpdate,
        preview: Preview,
    ) -> Result<UpdateEffect> {
        let reader = self.reader()?;
        let mut info = self.store.deployment_info_get(&reader.tenant, deployment).await?;
        info.inputs = inputs.clone();
        let mut secrets = self.store.secret_keys(&reader).await?;
        secrets.insert(UNKNOWN.to_owned());
        let root = Parent {
            info,
            files: BlueprintFiles::stored(blueprint),
            secrets,
            has_new_secrets: false,
            is_reinstalled: false,
            condition: None,
            depth: 0,
        };
        let mut walk = TreeWalk {
            session: self,
            options: StartUpdate {
                skip_install: parameters.skip_install,
                skip_uninstall: parameters.skip_uninstall,
                skip_reinstall: parameters.skip_reinstall,
                reinstall_on_failure: parameters.reinstall_on_failure,
                skip_drift_check: parameters.skip_drift_check,
                update_plugins: parameters.update_plugins,
                ..StartUpdate::default()
            },
            found: UpdateEffect::default(),
            adoptions: Adoptions::default(),
            disconnections: Disconnections::default(),
            secret_values: Vec::new(),
            visited: 0,
            budget: Arc::new(MemoryBudget::for_update()),
        };
        let visited = walk.visit(&root, preview).await;
        match visited.and_then(|()| walk.adoptions.check()) {
            Ok(()) => {
                let mut found = walk.found;
                self.add_on_demand_removals(walk.disconnections, &mut found.affected, &mut found.possibly_affected)
                    .await?;
                Ok(without_duplicates(found))
            }
            Err(error) => Err(Error {
                message: redact_secrets(&error.message, &walk.secret_values),
                details: Box::default(),
                ..error
            }),
        }
    }
}

/// Keeps only the first mention of each instance among the possible effects.
fn without_duplicates(mut effect: UpdateEffect) -> UpdateEffect {
    let certain = effect.affected.iter().filter(|group| is_destructive(group));
    let mut seen: HashSet<String> = certain.flat_map(|group| group.instance_ids.clone()).collect();
    for group in &mut effect.possibly_affected {
        group.instance_ids.retain(|id| seen.insert(id.clone()));
    }
    effect.possibly_affected.retain(|group| !group.instance_ids.is_empty());
    effect
}

pub(crate) fn is_destructive(group: &AffectedInstances) -> bool {
    matches!(group.action, InstanceAction::Remove | InstanceAction::Reinstall)
}

/// Returns whether a component is too deep or one too many. The root has depth 0, and `visited` includes the component.
fn exceeds_limits(parent_depth: usize, visited: usize) -> bool {
    parent_depth >= MAX_DEPTH || visited > MAX_COMPONENTS
}

impl TreeWalk<'_> {
    /// Records a deployment's own changes, and then visits its components.
    fn visit<'a>(&'a mut self, parent: &'a Parent, preview: Preview) -> BoxFuture<'a, Result<()>> {
        async move {
            let deployment = (parent.depth > 0).then_some(parent.info.id.as_str());
            let own = on_demand_preview::of_update(&parent.info.id, &preview, self.options.skip_uninstall);
            self.record_disconnections(own, parent.condition.as_deref());
            let place = deployment.map(|child| format!(" in deployment {child}"));
            let in_place = |change: &String| format!("{change}{}", place.as_deref().unwrap_or_default());
            self.found
                .changed_code
                .extend(preview.changed_code.iter().map(in_place));
            for group in preview.affected {
                self.record(deployment, &parent.info.id, group, parent.condition.as_deref())
                    .await?;
            }
            for mut group in preview.pending.into_iter().filter(|_| parent.condition.is_none()) {
                group.deployment_id = deployment.map(|id| id.to_owned().into());
                self.found.pending.push(group);
            }
            for group in preview.possibly_affected {
                let condition = parent.condition.clone().unwrap_or_else(|| group.reason.clone());
                self.record(deployment, &parent.info.id, group, Some(&condition))
                    .await?;
            }
            for component in &preview.components {
                self.visited += 1;
                if exceeds_limits(parent.depth, self.visited) {
                    return Err(Error::bad_request(format!(
                        "an update can reach at most {MAX_COMPONENTS} components, {MAX_DEPTH} levels deep"
                    )));
                }
                let visited = self.visit_component(parent, component).await;
                visited.map_err(|error| Error {
                    message: format!("component {}: {}", component.node_id, error.message),
                    ..error
                })?;
            }
            Ok(())
        }
        .boxed()
    }

    /// Records a group of the deployment `owner`. Uninstalling a component also removes everything below it.
    async fn record(
        &mut self,
        shown_as: Option<&str>,
        owner: &DeploymentId,
        mut group: AffectedInstances,
        condition: Option<&str>,
    ) -> Result<()> {
        group.deployment_id = shown_as.map(|id| id.to_owned().into());
        let is_uninstalled = group.action == InstanceAction::Reinstall
            || group.action == InstanceAction::Remove && !self.options.skip_uninstall;
        let mut below = Vec::new();
        if is_uninstalled {
            let reader = self.session.reader()?;
            below = self
                .session
                .store
                .instances_below(&reader, owner, &group.instance_ids)
                .await?;
        }
        if condition.is_none() {
            for node in &below {
                self.adoptions.record_deletion(&node.deployment);
            }
        }
        self.record_disconnections(below.iter().map(Disconnection::from).collect(), condition);
        let reason = format!("Its deployment is deleted with the component {}.", group.node_id);
        let below = below.into_iter().map(|node| AffectedInstances {
            action: InstanceAction::Remove,
            deployment_id: Some(node.deployment.into()),
            node_id: node.node,
            instance_ids: node.instances,
            reason: reason.clone(),
        });
        for mut group in [group].into_iter().chain(below) {
            match condition {
                None => self.found.affected.push(group),
                Some(condition) if is_destructive(&group) => {
                    group.reason = condition.to_owned();
                    self.found.possibly_affected.push(group);
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    fn record_disconnections(&mut self, disconnections: Vec<Disconnection>, condition: Option<&str>) {
        match condition {
            None => self.disconnections.certain.extend(disconnections),
            Some(_) => self.disconnections.possible.extend(disconnections),
        }
    }

    /// Records that a component's child is updated in a way that cannot be predicted.
    fn record_unknown(&mut self, parent: &Parent, component: &PlannedComponent, cause: &str) {
        if component.record.is_none() || self.options.skip_reinstall && self.options.skip_uninstall {
            return;
        }
        self.found.possibly_affected.push(AffectedInstances {
            action: InstanceAction::Update,
            deployment_id: (parent.depth > 0).then(|| parent.info.id.clone()),
            node_id: component.node_id.clone(),
            instance_ids: vec![component.instance_id.clone()],
            reason: format!("If it differs. Its child may then lose instances, which cannot be listed: {cause}."),
        });
    }

    async fn visit_component(&mut self, parent: &Parent, component: &PlannedComponent) -> Result<()> {
        if component.record.is_none() && !component.is_reinstalled && self.options.skip_install {
            return Ok(());
        }
        if component.settings.has_client() {
            self.record_unknown(parent, component, "it is reached through `client`");
            return Ok(());
        }
        let Some(settings) = self.settings(parent, component).await? else {
            self.record_unknown(parent, component, "its configuration is not known yet");
            return Ok(());
        };
        let Err(error) = self.visit_child(parent, component, &settings).await else {
            return Ok(());
        };
        let is_missing = [
            ErrorCode::NotFound,
            ErrorCode::UnknownSecret,
            ErrorCode::InvalidBlueprint,
        ];
        let has_plugin_source = component.settings.has_plugins() || self.session.uploads.get().plugin_catalog.is_some();
        let may_be_provided = is_missing.contains(&error.code) && component.depends_on_install
            || error.code == ErrorCode::UnknownSecret && component.depends_on_change
            || error.is_plugin_missing && has_plugin_source;
        let is_speculative =
            parent.condition.is_some() || may_be_provided && !component.is_reinstalled && !parent.is_reinstalled;
        if !is_speculative || error.status >= 500 {
            return Err(error);
        }
        self.record_unknown(parent, component, "it needs something that does not exist yet");
        Ok(())
    }

    async fn visit_child(&mut self, parent: &Parent, component: &PlannedComponent, settings: &Settings) -> Result<()> {
        let session = self.session;
        let record = component.record.clone().unwrap_or_default();
        let has_child = settings.is_adopted || record.child_id().is_some();
        let replaces_child = component.is_reinstalled || parent.is_reinstalled;
        // A new component may compute its ID from an attribute that is not set yet.
        if !has_child && (replaces_child || !component.depends_on_change) {
            check_new_id(component, &settings.child_id)?;
        }
        let exists = match session.read::<Deployment>(&settings.child_id).await {
            Ok(_) => true,
            Err(error) if error.code == ErrorCode::NotFound => false,
            Err(error) => return Err(error),
        };
        if component.is_reinstalled {
            self.check_child_id(component, settings, exists)?;
        }
        if settings.is_adopted && component.record.is_none() {
            if parent.condition.is_none() {
                self.adoptions.record_adoption(component, &settings.child_id);
            }
            return Ok(());
        }
        let declared_id = settings.blueprint.id.as_deref().filter(|id| !id.is_empty());
        let declared_id = declared_id.unwrap_or(&component.instance_id);
        // A component that is uninstalled earlier in the update deletes its blueprints.
        let may_be_deleted = component.record.is_none() && self.found.affected.iter().any(is_destructive);
        let blueprint =
            session.child_blueprint(&settings.blueprint, declared_id, &record, may_be_deleted, &parent.files);
        let Some(ChildBlueprint { plan, files }) = blueprint.await? else {
            self.record_unknown(parent, component, "the parent's blueprint has no archive");
            return Ok(());
        };
        let mut child = Parent {
            info: DeploymentInfo {
                row_id: 0,
                id: settings.child_id.clone(),
                ..parent.info.clone()
            },
            files,
            secrets: parent.secrets.iter().chain(&settings.secret_names).cloned().collect(),
            has_new_secrets: parent.has_new_secrets || component.has_new_secrets,
            is_reinstalled: parent.is_reinstalled || component.is_reinstalled,
            condition: parent.condition.clone(),
            depth: parent.depth + 1,
        };
        child.secrets.extend(settings.input_secrets.clone());
        if !(exists && has_child) {
            match self.preview_new_child(&child, plan, settings).await? {
                Some(planned) => self.visit_planned(&mut child, planned).await?,
                None => self.record_unknown(parent, component, "its inputs are not known yet"),
            }
            return Ok(());
        }
        self.visit_existing_child(parent, component, settings, child, &plan)
            .await
    }

    /// Previews the update that the component's operation will request, first with the values that the inputs have now,
    /// and then with a change of those that may change.
    async fn visit_existing_child(
        &mut self,
        parent: &Parent,
        component: &PlannedComponent,
        settings: &Settings,
        mut child: Parent,
        blueprint: &Value,
    ) -> Result<()> {
        let session = self.session;
        let tenant = session.tenant()?;
        let rows = session.store.deployment_rows_get(tenant, &settings.child_id).await?;
        child.info = session.store.deployment_info_get(tenant, &settings.child_id).await?;
        let facts = ChildFacts {
            record: component.record.clone().unwrap_or_default(),
            is_adopted: settings.is_adopted,
            has_client: component.settings.has_client(),
            has_new_blueprint: child.files.id.as_deref() != Some(&*rows.deployment.blueprint_id),
            has_new_secrets: component.has_new_secrets,
            has_pending_changes: !component.settings.has_client()
                && rows
                    .instances
                    .iter()
                    .any(|row| PendingChanges::exist_in(&row.system_properties)),
            current_inputs: parse_or_default(&rows.deployment.inputs),
            declared_inputs: settings.inputs.clone(),
            plain_inputs: settings.plain_inputs.clone(),
            unknown_inputs: settings.unknown_inputs.clone(),
        };
        let plan = ChildPlan::new(&facts);
        let mut parameters = self.options.clone();
        parameters.allow_reinstall = component.allows_reinstall;
        parameters.inputs = facts.declared_inputs;
        parameters.reset_inputs = plan.reset_inputs;
        for name in &plan.kept_inputs {
            parameters
                .inputs
                .insert(name.clone(), facts.current_inputs[name].clone());
        }
        // The operation also updates the child if it finds a secret that was changed by hand.
        let expects_update = plan.action == ChildAction::Update || !settings.secret_names.is_empty();
        let files = session.changed_child_files(&rows, &child.files).await?;
        let mut stale_input_error = None;
        if expects_update || plan.action == ChildAction::UpdateIfInputsDiffer {
            // Until it is known, an input that the child already has keeps its value.
            let mut placeholders = facts.unknown_inputs;
            placeholders.retain(|name| !facts.current_inputs.contains_key(name));
            match preview_child_update(
                session,
                &child,
                rows.clone(),
                blueprint,
                &files,
                &parameters,
                &placeholders,
            )
            .await
            {
                Ok(Some(planned)) if expects_update || planned.inputs != rows.deployment.inputs => {
                    self.visit_planned(&mut child, planned).await?;
                }
                Ok(_) => {}
                Err(error) if error.status >= 500 => return Err(error),
                Err(_) if plan.action == ChildAction::Keep => {}
                Err(error) if settings.volatile_inputs.is_empty() => return Err(error),
                Err(error) => stale_input_error = Some(error),
            }
        }
        if settings.volatile_inputs.is_empty() {
            return Ok(());
        }
        let names = settings.volatile_inputs.join(", ");
        child.condition = Some(format!("If the input {names} of {} changes.", settings.child_id));
        match preview_child_update(
            session,
            &child,
            rows,
            blueprint,
            &files,
            &parameters,
            &settings.volatile_inputs,
        )
        .await
        {
            Ok(Some(planned)) => self.visit_planned(&mut child, planned).await,
            Err(error) if error.status >= 500 => Err(error),
            Ok(None) | Err(_) => {
                self.record_unknown(parent, component, &format!("its input {names} is not known yet"));
                stale_input_error.map_or(Ok(()), Err)
            }
        }
    }

    async fn visit_planned(&mut self, child: &mut Parent, planned: ChildPreview) -> Result<()> {
        child.info.inputs = planned.inputs;
        self.visit(child, planned.preview).await
    }

    /// Rejects a reinstall that would remove the old child, and then fail to create or adopt the new one.
    fn check_child_id(&self, component: &PlannedComponent, settings: &Settings, exists: bool) -> Result<()> {
        let id = &settings.child_id;
        let has_suffix = component.settings.deployment().has_suffix();
        let mut removed = self.found.affected.iter().filter(|group| is_destructive(group));
        let becomes_free = component.former_child.as_deref() == Some(id.as_str())
            || removed.any(|group| group.deployment_id.as_deref() == Some(id));
        match (settings.is_adopted, exists) {
            (true, false) => Err(Error::bad_request(format!(
                "deployment {id} does not exist, and external_resource is set"
            ))),
            (false, true) if !becomes_free && !has_suffix => {
                Err(Error::bad_request(format!("deployment {id} already exists")))
            }
            _ => Ok(()),
        }
    }

    /// Returns `None` if planning needs the value of an input that is not known yet.
    async fn preview_new_child(
        &self,
        child: &Parent,
        declared: Value,
        settings: &Settings,
    ) -> Result<Option<ChildPreview>> {
        let mut inputs = settings.inputs.clone();
        let unknown = [&settings.unknown_inputs[..], &settings.volatile_inputs].concat();
        let declared = insert_placeholders(declared, &mut inputs, &unknown)?;
        let secrets = child.secrets.clone();
        let budget = Arc::clone(&self.budget);
        let planning = compute(move || {
            let declared = Plan::from_json(&declared).map_err(|error| Error::internal(error.to_string()))?;
            let request = DeploymentRequest {
                inputs: inputs
                    .iter()
                    .map(|(name, value)| (name.as_str(), PlanValue::from(value)))
                    .collect(),
                runtime_only: false,
                auto_correct: true,
                taken_ids: Vec::new(),
            };
            let assumptions = Assumptions::new(&declared, &secrets).for_component(true);
            let planned = match deployment_plan(&declared, &request, &assumptions, &mut ReplayableSuffix::default()) {
                Err(error) if may_be_caused_by_placeholder(&error, &unknown) => return Ok(None),
                planned => planned?,
            };
            budget.charge(1, planned.memory_bytes)?;
            let inputs = PlanValue::from(planned.plan.inputs.clone()).to_json();
            let preview = preview_creation(&planned.plan, &planned.instances);
            Ok::<_, Error>(Some(ChildPreview { inputs, preview }))
        });
        planning.await?
    }

    /// Returns a component's settings, or `None` if its blueprint or ID cannot be evaluated yet.
    async fn settings(&mut self, parent: &Parent, component: &PlannedComponent) -> Result<Option<Settings>> {
        let session = self.session;
        let data = DeploymentData::planned(
            &session.store,
            &session.secrets,
            session.reader()?,
            parent.info.clone(),
            Audience::Manager,
        );
        let evaluator = Evaluator::new(data, component, &mut self.secret_values);
        evaluator.settings(component, parent.has_new_secrets).await
    }
}

/// The plan of a blueprint, of which only the schemas of the inputs are parsed.
#[derive(Serialize, Deserialize)]
struct PlanWithInputs {
    #[serde(default)]
    inputs: JsonObject,
    #[serde(flatten)]
    other_sections: JsonObject,
}

/// Gives inputs a value that differs from every other, and returns the plan without their types and constraints.
fn insert_placeholders(declared: Value, inputs: &mut JsonObject, names: &[String]) -> Result<Value> {
    if names.is_empty() {
        return Ok(declared);
    }
    let mut plan: PlanWithInputs = serde_json::from_value(declared)?;
    for name in names {
        if let Some(schema) = plan.inputs.get_mut(name) {
            *schema = json!({});
        }
        inputs.insert(name.clone(), json!({"get_secret": UNKNOWN}));
    }
    Ok(serde_json::to_value(plan)?)
}

/// Returns whether planning may succeed with the real values. The inputs themselves are validated first, so a missing,
/// unknown or invalid input has another class.
fn may_be_caused_by_placeholder(error: &BlueprintError, placeholders: &[String]) -> bool {
    let is_evaluation = matches!(
        error.class,
        ErrorClass::InputEvaluation
            | ErrorClass::FunctionEvaluation
            | ErrorClass::FunctionValidation
            | ErrorClass::UnsupportedGetSecret
            | ErrorClass::Type
            | ErrorClass::Value
    );
    is_evaluation && !placeholders.is_empty()
}

/// Returns `None` if planning needs the value of one of the `placeholders`.
async fn preview_child_update(
    session: &Session,
    child: &Parent,
    rows: DeploymentRows,
    declared: &Value,
    files: &ChangedFiles,
    parameters: &StartUpdate,
    placeholders: &[String],
) -> Result<Option<ChildPreview>> {
    let mut parameters = parameters.clone();
    let declared = insert_placeholders(declared.clone(), &mut parameters.inputs, placeholders)?;
    let planning = session
        .executor
        .plan_update_of(rows, declared, parameters, child.secrets.clone(), files.clone());
    let plan = match planning.await {
        Err(UpdateError::Validation(error)) if may_be_caused_by_placeholder(&error, placeholders) => return Ok(None),
        Err(UpdateError::MissingConsent(refusal)) => return Err(Error::bad_request(refusal.message_for_parent)),
        planned => planned?,
    };
    Ok(Some(ChildPreview {
        inputs: plan.inputs,
        preview: plan.preview,
    }))
}

/// Returns the instances that an update certainly uninstalls, by deployment.
pub(crate) fn uninstalled_instances<'p>(root: &'p str, preview: &'p UpdateEffect) -> BTreeMap<&'p str, Vec<&'p str>> {
    let mut by_deployment = BTreeMap::<_, Vec<_>>::new();
    for group in preview.affected.iter().filter(|group| is_destructive(group)) {
        let deployment = group.deployment_id.as_deref().unwrap_or(root);
        let instances = by_deployment.entry(deployment).or_default();
        instances.extend(group.instance_ids.iter().map(String::as_str));
    }
    by_deployment
}

#[cfg(test)]
mod tests {
    use super::exceeds_limits;

    #[test]
    fn update_reaches_at_most_10_000_components_and_20_levels() {
        // The components of a parent at depth 19 are on level 20.
        assert!(!exceeds_limits(19, 10_000));
        assert!(exceeds_limits(19, 10_001));
        assert!(exceeds_limits(20, 21));
    }
}
