//! Follows an update into the deployment's components, at every depth (docs/applications/composition.md#updates). It
//! validates each child's new blueprint and inputs, and collects what will happen to the child's instances. Nothing is
//! changed.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use conclave_blueprint::deployment::{DeploymentRequest, deployment_plan};
use conclave_blueprint::functions::{EvaluationContext, contains_calls, is_call, redact_secrets};
use conclave_blueprint::{MemoryBudget, Plan, Text, Value as PlanValue};
use conclave_executor::Audience;
use conclave_executor::{
    Assumptions, DataError, DeploymentData, Executor, PlannedComponent, Preview, ReplayableSuffix, preview_creation,
};
use conclave_model::{AffectedInstances, Deployment, DeploymentId, ErrorCode, InstanceAction, JsonObject, StartUpdate};
use conclave_runtime::compute;
use conclave_store::{DeploymentInfo, DeploymentRows};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::component_blueprints::{BlueprintConfig, BlueprintFiles, ChildBlueprint};
use crate::{Error, Result, Session};

/// Limits that end the preview of a blueprint that contains itself.
const MAX_DEPTH: usize = 20;
const MAX_COMPONENTS: usize = 10_000;
/// An input whose value is not known yet is planned as a reference to this secret.
const UNKNOWN: &str = "conclave.unknown-input";
/// The parts of the names of functions whose result an update of other nodes can change.
const RUNTIME_FUNCTIONS: [&str; 2] = ["get_attribute", "_capability"];

/// The effect of an update on a deployment and its components.
#[derive(Default)]
pub(crate) struct TreePreview {
    pub(crate) affected: Vec<AffectedInstances>,
    pub(crate) possibly_affected: Vec<AffectedInstances>,
}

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

/// A component's settings, with their functions evaluated.
struct Settings {
    blueprint: BlueprintConfig,
    child_id: DeploymentId,
    is_adopted: bool,
    inputs: JsonObject,
    /// The inputs that cannot be evaluated yet.
    unknown_inputs: Vec<String>,
    /// The inputs whose value may change during the update.
    volatile_inputs: Vec<String>,
    secret_names: Vec<String>,
    /// The secrets in which the component stores protected values from attributes.
    input_secrets: Vec<String>,
    /// The inputs without references. A child that has one of these values keeps it.
    plain_inputs: JsonObject,
}

struct TreeWalk<'s> {
    session: &'s Session,
    /// The options that the update passes on to the children.
    options: StartUpdate,
    found: TreePreview,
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
    ) -> Result<TreePreview> {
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
            found: TreePreview::default(),
            secret_values: Vec::new(),
            visited: 0,
            budget: Arc::new(MemoryBudget::for_update()),
        };
        match walk.visit(&root, preview).await {
            Ok(()) => Ok(walk.found.without_duplicates()),
            Err(error) => Err(Error {
                message: redact_secrets(&error.message, &walk.secret_values),
                details: Box::default(),
                ..error
            }),
        }
    }
}

impl TreePreview {
    /// Keeps only the first mention of each instance among the possible effects.
    fn without_duplicates(mut self) -> Self {
        let certain = self.affected.iter().filter(|group| is_destructive(group));
        let mut seen: HashSet<String> = certain.flat_map(|group| group.instance_ids.clone()).collect();
        for group in &mut self.possibly_affected {
            group.instance_ids.retain(|id| seen.insert(id.clone()));
        }
        self.possibly_affected.retain(|group| !group.instance_ids.is_empty());
        self
    }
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
            for group in preview.affected {
                self.record(deployment, &parent.info.id, group, parent.condition.as_deref())
                    .await?;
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
            let is_reinstall = group.action == InstanceAction::Reinstall;
            below = self
                .session
                .store
                .instances_below(&reader, owner, &group.instance_ids, is_reinstall)
                .await?;
        }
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

    /// Records that a component's child is updated in a way that cannot be predicted.
    fn record_unknown(&mut self, parent: &Parent, component: &PlannedComponent, cause: &str) {
        if component.runtime_properties.is_null() || self.options.skip_reinstall && self.options.skip_uninstall {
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
        if component.runtime_properties.is_null() && !component.is_reinstalled && self.options.skip_install {
            return Ok(());
        }
        if PlanValue::from(&component.settings["client"]).is_truthy() {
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
        let has_plugins = PlanValue::from(&component.settings["plugins"]).is_truthy();
        let lacks_plugin = error.message.contains("cfy plugins upload");
        let may_be_provided = is_missing.contains(&error.code) && component.depends_on_install
            || error.code == ErrorCode::UnknownSecret && component.depends_on_change
            || lacks_plugin && (has_plugins || self.session.uploads.get().plugin_catalog.is_some());
        let is_speculative = parent.condition.is_some()
            || error.message.contains(UNKNOWN)
            || may_be_provided && !component.is_reinstalled && !parent.is_reinstalled;
        if !is_speculative || error.status >= 500 {
            return Err(error);
        }
        self.record_unknown(parent, component, "it needs something that does not exist yet");
        Ok(())
    }

    async fn visit_child(&mut self, parent: &Parent, component: &PlannedComponent, settings: &Settings) -> Result<()> {
        let session = self.session;
        let has_child = settings.is_adopted || component.runtime_properties["deployment"]["id"].is_string();
        let exists = match session.read::<Deployment>(&settings.child_id).await {
            Ok(_) => true,
            Err(error) if error.code == ErrorCode::NotFound => false,
            Err(error) => return Err(error),
        };
        if component.is_reinstalled {
            self.check_child_id(component, settings, exists)?;
        }
        if settings.is_adopted && component.runtime_properties.is_null() {
            return Ok(());
        }
        let declared_id = settings.blueprint.id.as_deref().filter(|id| !id.is_empty());
        let declared_id = declared_id.unwrap_or(&component.instance_id);
        let properties = &component.runtime_properties;
        let blueprint = session.child_blueprint(&settings.blueprint, declared_id, properties, &parent.files);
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
            return self.visit_new_child(child, plan, settings).await;
        }
        let rows = session
            .store
            .deployment_rows_get(session.tenant()?, &settings.child_id)
            .await?;
        child.info = session
            .store
            .deployment_info_get(session.tenant()?, &settings.child_id)
            .await?;
        let mut parameters = self.options.clone();
        parameters.inputs = settings.inputs.clone();
        let has_new_blueprint = child.files.id.as_deref() != Some(&*rows.deployment.blueprint_id);
        if !settings.is_adopted {
            parameters.reset_inputs = inputs_to_reset(&rows, component, settings, has_new_blueprint);
        }
        let current_inputs = rows.deployment.inputs.clone();
        let is_current = |(name, value): (&String, &Value)| current_inputs.get(name) == Some(value);
        for (name, value) in settings.plain_inputs.iter().filter(|input| is_current(*input)) {
            parameters.inputs.insert(name.clone(), value.clone());
        }
        let has_same_inputs = parameters.reset_inputs.is_empty() && parameters.inputs.iter().all(is_current);
        let is_changed = has_new_blueprint || component.has_new_secrets;
        // The update also resets a secret that was changed by hand.
        let may_reset_secrets = !settings.secret_names.is_empty();
        let mut stale_input_error = None;
        if is_changed || may_reset_secrets || !has_same_inputs {
            // Until it is known, an input that the child already has keeps its value.
            let mut placeholders = settings.unknown_inputs.clone();
            placeholders.retain(|name| current_inputs.get(name).is_none());
            match plan_child(&child, rows.clone(), &plan, &parameters, &placeholders).await {
                Ok((inputs, preview)) if is_changed || may_reset_secrets || inputs != current_inputs => {
                    child.info.inputs = inputs;
                    self.visit(&child, preview).await?;
                }
                Ok(_) => {}
                Err(error) if error.status >= 500 => return Err(error),
                Err(_) if !is_changed && has_same_inputs => {}
                Err(error) if settings.volatile_inputs.is_empty() => return Err(error),
                Err(error) => stale_input_error = Some(error),
            }
        }
        if settings.volatile_inputs.is_empty() {
            return Ok(());
        }
        let names = settings.volatile_inputs.join(", ");
        child.condition = Some(format!("If the input {names} of {} changes.", settings.child_id));
        match plan_child(&child, rows, &plan, &parameters, &settings.volatile_inputs).await {
            Ok((inputs, preview)) => {
                child.info.inputs = inputs;
                self.visit(&child, preview).await
            }
            Err(error) if error.status >= 500 => Err(error),
            Err(_) => {
                self.record_unknown(parent, component, &format!("its input {names} is not known yet"));
                stale_input_error.map_or(Ok(()), Err)
            }
        }
    }

    /// Rejects a reinstall that would remove the old child, and then fail to create or adopt the new one.
    fn check_child_id(&self, component: &PlannedComponent, settings: &Settings, exists: bool) -> Result<()> {
        let id = &settings.child_id;
        let has_suffix = &component.settings["resource_config"]["deployment"]["auto_inc_suffix"];
        let mut removed = self.found.affected.iter().filter(|group| is_destructive(group));
        let becomes_free = component.former_child.as_deref() == Some(id.as_str())
            || removed.any(|group| group.deployment_id.as_deref() == Some(id));
        match (settings.is_adopted, exists) {
            (true, false) => Err(Error::bad_request(format!(
                "deployment {id} does not exist, and external_resource is set"
            ))),
            (false, true) if !becomes_free && !PlanValue::from(has_suffix).is_truthy() => {
                Err(Error::bad_request(format!("deployment {id} already exists")))
            }
            _ => Ok(()),
        }
    }

    async fn visit_new_child(&mut self, mut child: Parent, mut declared: Value, settings: &Settings) -> Result<()> {
        let mut inputs = settings.inputs.clone();
        let unknown = [&settings.unknown_inputs[..], &settings.volatile_inputs].concat();
        insert_placeholders(&mut declared, &mut inputs, &unknown);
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
            let planned = deployment_plan(&declared, &request, &assumptions, &mut ReplayableSuffix::default())?;
            budget.charge(1, planned.memory_bytes)?;
            let inputs = PlanValue::from(planned.plan.inputs.clone()).to_json();
            Ok::<_, Error>((inputs, preview_creation(&planned.plan, &planned.instances)))
        });
        let (inputs, preview) = planning.await??;
        child.info.inputs = inputs;
        self.visit(&child, preview).await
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
        let mut evaluator = Evaluator {
            data,
            context: EvaluationContext {
                self_id: Some(component.instance_id.clone()),
                self_node: Some(component.node_id.clone()),
                ..EvaluationContext::default()
            },
            secret_values: &mut self.secret_values,
            input_secrets: Vec::new(),
        };
        let config = evaluator.outermost(&component.settings["resource_config"]).await?;
        let deployment = evaluator.outermost(&config["deployment"]).await?;
        let declared_inputs = match evaluator.inputs_with_references(&component.settings).await? {
            Some(inputs) => inputs,
            None => evaluator.outermost(&deployment["inputs"]).await?,
        };
        let secrets = evaluator.outermost(&component.settings["secrets"]).await?;
        let identity = json!([config["blueprint"], deployment["id"], deployment["external_resource"]]);
        // An error may quote these values, so the secrets in their attributes must be known.
        evaluator.child_input(&identity).await?;
        let Some(identity) = evaluator.value(&identity).await? else {
            return Ok(None);
        };
        let is_known = !deployment.is_null() && (declared_inputs.is_object() || deployment["inputs"].is_null());
        let (true, Ok(blueprint)) = (is_known, BlueprintConfig::deserialize(&identity[0])) else {
            return Ok(None);
        };
        if blueprint.id.is_none() && !config["blueprint"]["id"].is_null() {
            return Ok(None);
        }
        let created_id = component.runtime_properties["deployment"]["id"].as_str();
        let declared_id = identity[1].as_str().filter(|id| !id.is_empty());
        let mut settings = Settings {
            blueprint,
            child_id: created_id.or(declared_id).unwrap_or(&component.instance_id).into(),
            is_adopted: identity[2] == true,
            inputs: JsonObject::default(),
            unknown_inputs: Vec::new(),
            volatile_inputs: Vec::new(),
            input_secrets: Vec::new(),
            plain_inputs: JsonObject::default(),
            secret_names: secrets
                .as_object()
                .into_iter()
                .flat_map(|all| all.keys().cloned())
                .collect(),
        };
        for (name, declared) in declared_inputs.as_object().into_iter().flatten() {
            let text = declared.to_string();
            let is_volatile = text.contains(UNKNOWN)
                || component.depends_on_change && RUNTIME_FUNCTIONS.iter().any(|part| text.contains(part))
                || parent.has_new_secrets && text.contains("get_secret");
            if let Some(plain) = evaluator.value(declared).await?.filter(|plain| !plain.is_null()) {
                settings.plain_inputs.insert(name.clone(), plain);
            }
            match evaluator.child_input(declared).await? {
                Some(value) if !(value.is_null() && is_volatile) => {
                    settings.inputs.insert(name.clone(), value);
                    settings.volatile_inputs.extend(is_volatile.then(|| name.clone()));
                }
                _ => {
                    settings.unknown_inputs.push(name.clone());
                    settings.volatile_inputs.push(name.clone());
                }
            }
        }
        settings.input_secrets = evaluator.input_secrets;
        Ok(Some(settings))
    }
}

/// Evaluates functions with what a deployment has now, and with its new inputs.
struct Evaluator<'w> {
    data: DeploymentData,
    context: EvaluationContext,
    secret_values: &'w mut Vec<Text>,
    input_secrets: Vec<String>,
}

impl Evaluator<'_> {
    /// Returns `None` if a function needs something that does not exist yet.
    async fn value(&mut self, value: &Value) -> Result<Option<Value>> {
        if !contains_calls(&PlanValue::from(value)) {
            return Ok(Some(value.clone()));
        }
        match self.data.evaluate_with_secrets(value, &self.context).await {
            Ok(evaluated) => {
                self.secret_values.extend(evaluated.secrets);
                Ok(Some(evaluated.value))
            }
            Err(DataError::Value(_)) => Ok(None),
            Err(DataError::Store(error)) => Err(error.into()),
        }
    }

    /// Like [`Self::value`], with references in place of private and hidden secrets, as a child receives them.
    async fn child_input(&mut self, value: &Value) -> Result<Option<Value>> {
        if self.value(value).await?.is_none() {
            return Ok(None);
        }
        let evaluated = self.data.evaluate_for_child(value, &self.context).await?;
        for (name, text) in evaluated.secrets {
            self.input_secrets.push(name);
            self.secret_values.push(text.into());
        }
        Ok(Some(evaluated.value))
    }

    /// Returns a component's declared inputs without the values of secrets, unless the inputs as a whole are one.
    async fn inputs_with_references(&mut self, settings: &Value) -> Result<Option<Value>> {
        let mut current = settings.clone();
        for key in ["resource_config", "deployment", "inputs"] {
            current = current[key].clone();
            if is_call(&PlanValue::from(&current)) {
                current = self.child_input(&current).await?.unwrap_or_default();
            }
        }
        let is_resolved = current.is_object() && !is_call(&PlanValue::from(&current));
        Ok(is_resolved.then_some(current))
    }

    /// Evaluates a value only if it is itself a function. Returns null if that is not possible yet.
    async fn outermost(&mut self, value: &Value) -> Result<Value> {
        match is_call(&PlanValue::from(value)) {
            true => Ok(self.value(value).await?.unwrap_or_default()),
            false => Ok(value.clone()),
        }
    }
}

/// Returns the child's inputs that go back to their defaults: those that the component no longer sets, and with a new
/// blueprint all that it does not set.
fn inputs_to_reset(
    rows: &DeploymentRows,
    component: &PlannedComponent,
    settings: &Settings,
    has_new_blueprint: bool,
) -> Vec<String> {
    let formerly_set = Vec::<String>::deserialize(&component.runtime_properties["_declared"]["inputs"]);
    let formerly_set = formerly_set.unwrap_or_default();
    let current = rows
        .deployment
        .inputs
        .as_object()
        .into_iter()
        .flat_map(|all| all.keys());
    let unset = current.filter(|name| !settings.inputs.contains_key(*name) && !settings.unknown_inputs.contains(name));
    unset
        .filter(|name| has_new_blueprint || formerly_set.contains(name))
        .cloned()
        .collect()
}

/// Gives inputs a value that differs from every other, and removes their types and constraints from the plan.
fn insert_placeholders(declared: &mut Value, inputs: &mut JsonObject, names: &[String]) {
    for name in names {
        if let Some(schema) = declared.get_mut("inputs").and_then(|schemas| schemas.get_mut(name)) {
            *schema = json!({});
        }
        inputs.insert(name.clone(), json!({"get_secret": UNKNOWN}));
    }
}

/// Plans the update of a child, and returns its new inputs and its preview.
async fn plan_child(
    child: &Parent,
    rows: DeploymentRows,
    declared: &Value,
    parameters: &StartUpdate,
    placeholders: &[String],
) -> Result<(Value, Preview)> {
    let mut declared = declared.clone();
    let mut parameters = parameters.clone();
    insert_placeholders(&mut declared, &mut parameters.inputs, placeholders);
    let plan = Executor::plan_update_of(rows, declared, parameters, child.secrets.clone()).await?;
    Ok((plan.inputs, plan.preview))
}

/// Returns the instances that an update certainly uninstalls, by deployment.
pub(crate) fn uninstalled_instances<'p>(root: &'p str, preview: &'p TreePreview) -> BTreeMap<&'p str, Vec<&'p str>> {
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
