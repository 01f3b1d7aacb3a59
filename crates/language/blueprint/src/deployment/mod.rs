//! Creates a deployment plan from a plan and inputs (docs/reference/language.md#the-deployment-plan): resolves the
//! inputs, evaluates functions as far as possible, and expands templates into instances.

mod constraints;
mod decimals;
mod dependencies;
mod evaluation;
mod given_inputs;
mod inputs;
mod secrets;

use rustc_hash::FxHashSet as HashSet;

use crate::topology::{ExistingInstance, Graph, IdSource, Instance, TargetChoice, Template, connect, expand};
use crate::{BlueprintError, Map, MemoryBudget, Plan, Text, Value};

pub use constraints::{EntitySearch, check_value};
pub use decimals::{reject_decimal_inputs, reject_decimals};
pub use dependencies::Dependency;
pub use evaluation::{PlanSettings, evaluate_settings};
pub use given_inputs::infer_given_inputs;
pub use inputs::{accepts_null, kept_inputs};

/// The memory of a stored reference to another deployment.
const DEPENDENCY_BYTES: usize = 1024;

/// The parameters for creating a deployment plan.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DeploymentRequest {
    /// Input values by name.
    pub inputs: Map,
    /// Whether to defer the evaluation of all functions to run time.
    pub runtime_only: bool,
    /// Whether to convert strings to numbers or booleans where the input type requires it and the string can be parsed.
    pub auto_correct: bool,
    /// Instance IDs that must not be reused.
    pub taken_ids: Vec<Text>,
}

/// Access to the manager's data while a deployment is created: which secrets exist, and which IDs are valid input
/// values.
pub trait ManagerLookup {
    /// Returns whether the secret exists, or `None` if secrets are not supported.
    fn has_secret(&self, name: &str) -> Result<Option<bool>, BlueprintError>;

    /// Returns the search that validates inputs of ID types, or `None` if searching is not supported.
    fn search(&self) -> Option<&dyn EntitySearch> {
        None
    }
}

/// A [`ManagerLookup`] that supports neither secrets nor searches.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoManagerLookup;

impl ManagerLookup for NoManagerLookup {
    fn has_secret(&self, _: &str) -> Result<Option<bool>, BlueprintError> {
        Ok(None)
    }
}

/// A plan with input values, and its node instances.
#[derive(Debug, Clone, PartialEq)]
pub struct DeploymentPlan {
    /// The plan with its functions evaluated. Its `inputs` are values instead of schemas.
    pub plan: Plan,
    /// The node instances, in template order.
    pub instances: Vec<Instance>,
    /// References to other deployments, for each call that makes one.
    pub dependencies: Vec<Dependency>,
    /// An estimate of the memory that the deployment takes while a manager stores it.
    pub memory_bytes: usize,
}

impl DeploymentPlan {
    /// Returns the JSON that clients see: the plan plus `node_instances` and `inter_deployment_functions`.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = self.plan.to_json();
        // Serialization cannot fail: instances contain only strings, lists and mappings with string keys.
        json["node_instances"] = serde_json::to_value(&self.instances).unwrap_or_default();
        json["inter_deployment_functions"] = self.dependencies.iter().map(Dependency::to_json).collect();
        json
    }
}

/// Creates a deployment plan.
///
/// # Errors
/// The first of these: inputs that are missing, unknown, of the wrong type or in violation of their constraints; a
/// function that cannot be evaluated; secrets that do not exist; a topology that cannot be expanded. A failure has no
/// partial effects.
pub fn deployment_plan(
    plan: &Plan,
    request: &DeploymentRequest,
    lookup: &dyn ManagerLookup,
    ids: &mut dyn IdSource,
) -> Result<DeploymentPlan, BlueprintError> {
    let inputs = inputs::resolve_inputs(plan, request, lookup.search())?;
    let has_calls = inputs.values().any(crate::functions::contains_calls);
    let may_defer = has_calls && lookup.search().is_some_and(EntitySearch::checks_calls);
    let (plan, runtime_only) = match evaluation::evaluate(plan, inputs.clone(), request.runtime_only) {
        // A function needs the value of a secret that a component has passed as a reference.
        Err(error) if may_defer => (evaluation::evaluate(plan, inputs, true).map_err(|_| error)?, true),
        evaluated => (evaluated?, request.runtime_only),
    };
    secrets::check(&plan, lookup, runtime_only)?;
    let budget = MemoryBudget::for_plan("the deployment");
    charge_plan(&plan, &budget)?;
    let instances = expand_plan(&plan, &request.taken_ids, ids, &budget)?;
    let dependencies = deployment_dependencies(&plan, &instances)?;
    charge_components(&plan, &instances, &budget)?;
    budget.charge(dependencies.len(), DEPENDENCY_BYTES)?;
    Ok(DeploymentPlan {
        plan,
        instances,
        dependencies,
        memory_bytes: budget.used(),
    })
}

/// Charges for the parts of an evaluated plan that are stored with a deployment.
fn charge_plan(plan: &Plan, budget: &MemoryBudget) -> Result<(), BlueprintError> {
    budget.charge_value(&[&plan.inputs, &plan.outputs, &plan.capabilities, &plan.workflows])?;
    budget.charge_value(&[
        &plan.groups,
        &plan.scaling_groups,
        &plan.resource_tags,
        &plan.deployment_settings,
    ])?;
    for node in plan.folded_nodes() {
        budget.charge_value(&(&node.type_hierarchy, &node.properties, &node.operations, &node.plugins))?;
        for related in &node.relationships {
            budget.charge_value(&(
                &related.properties,
                &related.source_operations,
                &related.target_operations,
            ))?;
        }
    }
    Ok(())
}

/// Charges for the settings of components, which the preview of an update copies for each instance.
///
/// # Errors
/// If the budget is exceeded.
pub fn charge_components(plan: &Plan, instances: &[Instance], budget: &MemoryBudget) -> Result<(), BlueprintError> {
    let mut settings = rustc_hash::FxHashMap::default();
    for node in &plan.nodes {
        let configure = node.operations.get("cloudify.interfaces.lifecycle.configure");
        if let Some(create) = configure.filter(|operation| operation.operation.starts_with("cloudify_types.")) {
            settings.insert(&node.name, [&node.properties, &create.inputs]);
        }
    }
    let mut copies = instances.iter().filter_map(|instance| settings.get(&instance.node_id));
    copies.try_for_each(|copy| budget.charge_value(copy))
}

/// Returns the references to other deployments in an evaluated plan, for the given instances.
///
/// # Errors
/// If an instance lacks a relationship that its node has.
pub fn deployment_dependencies(plan: &Plan, instances: &[Instance]) -> Result<Vec<Dependency>, BlueprintError> {
    dependencies::expand_for_instances(&dependencies::find(plan), instances)
}

/// Expands an evaluated plan into node instances.
fn expand_plan(
    plan: &Plan,
    taken: &[Text],
    ids: &mut dyn IdSource,
    budget: &MemoryBudget,
) -> Result<Vec<Instance>, BlueprintError> {
    let templates = plan.nodes.iter().map(Template::new).collect::<Result<Vec<_>, _>>()?;
    let graph = Graph::new(&templates, &plan.scaling_groups)?;
    let taken: HashSet<Text> = taken.iter().cloned().collect();
    let mut all_new =
        |vertex: usize, _: Option<&Text>| Ok((Vec::<ExistingInstance>::new(), graph.vertices[vertex].count));
    let expansion = expand(&graph, &mut all_new, taken, ids)?;
    let targets = connect(&graph, &expansion, &mut |_| Ok(TargetChoice::Any))?;
    budget.charge(1, expansion.budget.used())?;
    let mut instances = Vec::with_capacity(expansion.instances.len());
    for vertex in 0..plan.nodes.len() {
        for instance in &expansion.by_vertex[vertex] {
            instances.extend(expansion.instance(&graph, *instance, &targets[*instance]));
        }
    }
    Ok(instances)
}

/// Numbers the instances of each template. Numbering starts at 1, or after the template's entry in `highest` if it has
/// one.
pub fn assign_indexes<'i>(instances: &'i [Instance], highest: &Map) -> impl Iterator<Item = (&'i Instance, i64)> {
    let mut next: rustc_hash::FxHashMap<Text, i64> = highest
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), Value::as_i64(value)?)))
        .collect();
    instances.iter().map(move |instance| {
        let index = next.entry(instance.node_id.clone()).or_insert(0);
        *index += 1;
        (instance, *index)
    })
}
