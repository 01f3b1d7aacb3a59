//! Caches the deployment data of one evaluation and tracks what is missing. This module does no I/O.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use conclave_blueprint::functions::{
    EvaluationContext, Storage, StoredInstance, StoredNode, contains_calls, is_call, not_found,
};
use conclave_blueprint::{BlueprintError, ErrorClass, Map, MemoryBudget, Text, Value as PlanValue};
use conclave_store::{DeploymentInfo, GroupMember, InstanceRow, NodeRow};
use conclave_workflow::InstalledValues;
use serde_json::Value;

use super::runtime_properties::Restriction;

const CONTAINED_IN: &str = "cloudify.relationships.contained_in";
const PARENT: &str = "csys-obj-parent";

/// Data that must be loaded before a function can be evaluated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum DataKey {
    /// All nodes of the deployment.
    Nodes,
    /// A node instance.
    Instance(String),
    /// The instances of a node.
    InstancesOf(String),
    /// A secret.
    Secret(String),
    /// A capability of another deployment.
    Capability(String, String),
    /// The deployments of a group.
    Group(String),
    /// The deployments that use this one.
    Consumers,
}

/// A node, both as its database row and in the form that functions use.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) row: NodeRow,
    pub(super) stored: Arc<StoredNode>,
    /// Whether its properties contain a function.
    pub(super) has_functions: bool,
}

/// The nodes of a deployment, by id.
pub(super) type Nodes = HashMap<String, Node>;

pub(super) fn nodes(rows: Vec<NodeRow>) -> Nodes {
    rows.into_iter()
        .map(|row| {
            let relationships = row.relationships.as_array().into_iter().flatten();
            let container = relationships.into_iter().find(|relationship| {
                let hierarchy = relationship["type_hierarchy"].as_array();
                hierarchy.is_some_and(|hierarchy| hierarchy.iter().any(|name| name == CONTAINED_IN))
            });
            let stored = StoredNode {
                id: row.id.as_str().into(),
                properties: map(&row.properties),
                container: container.map(|relationship| text(relationship, "target_id")),
            };
            let has_functions = stored.properties.values().any(contains_calls);
            let node = Node {
                has_functions,
                stored: Arc::new(stored),
                row,
            };
            (node.row.id.clone(), node)
        })
        .collect()
}

/// Returns the nodes that have previous properties, with those in place of the current ones.
pub(super) fn installed_nodes(current: &Nodes, installed: &InstalledValues) -> Nodes {
    let mut rows = Vec::new();
    for (id, previous) in &installed.properties {
        let Some(node) = current.get(id) else { continue };
        let mut row = node.row.clone();
        if let Some(properties) = row.properties.as_object_mut() {
            properties.extend(previous.clone());
        }
        rows.push(row);
    }
    nodes(rows)
}

/// An instance's row. The form that functions use is built on first use.
#[derive(Debug)]
struct Instance {
    row: InstanceRow,
    stored: OnceCell<Arc<StoredInstance>>,
}

/// The deployment data that has been loaded for one evaluation.
#[derive(Debug)]
pub(super) struct EvaluationCache<'d> {
    pub(super) facts: &'d DeploymentInfo,
    nodes: Option<&'d Nodes>,
    /// Nodes that take the place of the current ones.
    installed_nodes: Option<&'d Nodes>,
    /// The inputs that were read. Further reads share their contents.
    inputs: RefCell<Map>,
    /// Instances by ID. `None` means that the instance was looked up and does not exist.
    instances: HashMap<String, Option<Instance>>,
    /// Instance IDs by node, sorted by index.
    instances_by_node: HashMap<String, Vec<String>>,
    /// Whether all instances are loaded.
    has_all_instances: bool,
    pub(super) secrets: HashMap<String, Result<Option<Text>, BlueprintError>>,
    /// The secrets whose text is the JSON of their value.
    pub(super) json_secrets: HashSet<String>,
    pub(super) capabilities: HashMap<(String, String), Result<PlanValue, BlueprintError>>,
    /// Members by group, sorted by ID.
    pub(super) groups: HashMap<String, Result<Vec<GroupMember>, BlueprintError>>,
    /// The IDs and display names of the deployments that use this one.
    pub(super) consumers: Option<Vec<(Text, Text)>>,
    /// The secrets contained in other deployments' capabilities.
    pub(super) secrets_elsewhere: Vec<Text>,
    /// The private or hidden secrets, and the capabilities of deployments that contain such a secret.
    pub(super) protected: HashSet<DataKey>,
    pub(super) restriction: Cell<Restriction>,
    /// Whether the calls that read protected secrets stay unevaluated.
    keeps_references: Cell<bool>,
    /// The strings that functions have computed from secrets.
    pub(super) derived_secrets: RefCell<BTreeSet<Text>>,
    /// The instances whose attributes were read, each with the name of the runtime property if that is known.
    attribute_names: RefCell<HashSet<(Text, Option<String>)>>,
    pub(super) has_string_function: Cell<bool>,
    budget: RefCell<Arc<MemoryBudget>>,
    /// The budget of [`Self::collect_missing`], whose results are discarded. It limits the time that they take.
    pub(super) probe_budget: Arc<MemoryBudget>,
    /// The deployments that functions have referenced.
    used: RefCell<HashSet<String>>,
    missing: RefCell<HashSet<DataKey>>,
}

impl<'d> EvaluationCache<'d> {
    pub(super) fn new(facts: &'d DeploymentInfo, nodes: Option<&'d Nodes>, budget: Arc<MemoryBudget>) -> Self {
        Self {
            facts,
            nodes,
            installed_nodes: None,
            inputs: RefCell::default(),
            instances: HashMap::new(),
            instances_by_node: HashMap::new(),
            has_all_instances: false,
            secrets: HashMap::new(),
            json_secrets: HashSet::new(),
            capabilities: HashMap::new(),
            groups: HashMap::new(),
            consumers: None,
            secrets_elsewhere: Vec::new(),
            protected: HashSet::new(),
            restriction: Cell::default(),
            keeps_references: Cell::default(),
            derived_secrets: RefCell::default(),
            attribute_names: RefCell::default(),
            has_string_function: Cell::default(),
            budget: RefCell::new(budget),
            probe_budget: Arc::new(MemoryBudget::for_functions()),
            used: RefCell::default(),
            missing: RefCell::default(),
        }
    }

    /// Returns and clears the data that was requested but not loaded.
    pub(super) fn take_missing(&mut self) -> HashSet<DataKey> {
        std::mem::take(self.missing.get_mut())
    }

    /// Returns the runtime properties that functions have read.
    pub(super) fn attributes_read(&self) -> Vec<&Value> {
        let attribute = |(instance, name): &(Text, Option<String>)| {
            let properties = &self.instances.get(&**instance)?.as_ref()?.row.runtime_properties;
            name.as_ref().map_or(Some(properties), |name| properties.get(name))
        };
        self.attribute_names.borrow().iter().filter_map(attribute).collect()
    }

    /// Returns every secret that was read, directly or through a capability.
    pub(super) fn secrets_read(&self) -> Vec<Text> {
        let own = self.secrets.values().filter_map(|secret| secret.clone().ok().flatten());
        let others = self.secrets_elsewhere.iter().cloned();
        own.chain(others).chain(self.derived_secrets.borrow().clone()).collect()
    }

    /// Runs an evaluation whose result is passed to a child deployment, which reads protected secrets itself.
    pub(super) fn keeping_references<T>(&self, evaluate: impl FnOnce() -> T) -> T {
        self.keeps_references.set(true);
        let result = evaluate();
        self.keeps_references.set(false);
        result
    }

    fn keeps_reference(&self, key: &DataKey) -> bool {
        self.keeps_references.get() && self.restriction.get() == Restriction::None && self.protected.contains(key)
    }

    /// Returns and clears the deployments that functions have referenced.
    pub(super) fn take_used(&mut self) -> HashSet<String> {
        std::mem::take(self.used.get_mut())
    }

    /// Returns a capability of another deployment.
    pub(super) fn capability_of(&self, deployment: &str, name: &str) -> Result<PlanValue, BlueprintError> {
        let key = (deployment.to_owned(), name.to_owned());
        if self
            .protected
            .contains(&DataKey::Capability(key.0.clone(), key.1.clone()))
        {
            self.allow_protected()?;
        }
        match self.capabilities.get(&key) {
            Some(cached) => cached.clone(),
            None => Err(self.miss(DataKey::Capability(key.0, key.1))),
        }
    }

    /// Returns the deployments of a group.
    pub(super) fn group(&self, id: &str) -> Result<&[GroupMember], BlueprintError> {
        match self.groups.get(id) {
            Some(Ok(members)) => Ok(members),
            Some(Err(fault)) => Err(fault.clone()),
            None => Err(self.miss(DataKey::Group(id.to_owned()))),
        }
    }

    pub(super) fn set_nodes(&mut self, nodes: &'d Nodes) {
        self.nodes = Some(nodes);
    }

    /// Lets functions read these nodes and inputs instead of the current ones.
    pub(super) fn use_installed(&mut self, nodes: &'d Nodes, installed: &InstalledValues) {
        self.installed_nodes = Some(nodes);
        for (name, value) in &installed.inputs {
            self.inputs.get_mut().insert(name.as_str(), PlanValue::from(value));
        }
    }

    /// Adds the result of looking up the `requested` IDs. IDs that are not in `found` are cached as nonexistent.
    pub(super) fn add_instances(&mut self, requested: &[String], found: Vec<InstanceRow>) {
        for id in requested {
            self.instances.entry(id.clone()).or_insert(None);
        }
        self.insert_instances(found);
    }

    /// Adds all instances of these nodes. `found` must be sorted by index.
    pub(super) fn add_instances_of(&mut self, nodes: &[String], found: Vec<InstanceRow>) {
        for node in nodes {
            self.instances_by_node.insert(node.clone(), Vec::new());
        }
        self.index_by_node(&found);
        self.insert_instances(found);
    }

    /// Adds all instances of the deployment. `found` must be sorted by index.
    pub(super) fn add_all_instances(&mut self, found: Vec<InstanceRow>) {
        self.has_all_instances = true;
        self.instances_by_node.clear();
        self.index_by_node(&found);
        self.insert_instances(found);
    }

    fn index_by_node(&mut self, found: &[InstanceRow]) {
        for row in found {
            self.instances_by_node
                .entry(row.node_id.clone())
                .or_default()
                .push(row.id.clone());
        }
    }

    fn insert_instances(&mut self, found: Vec<InstanceRow>) {
        for row in found {
            let instance = Instance {
                row,
                stored: OnceCell::new(),
            };
            self.instances.insert(instance.row.id.clone(), Some(instance));
        }
    }

    /// Returns the row of a loaded instance.
    ///
    /// # Errors
    /// Fails if the instance does not exist or is not loaded yet.
    pub(super) fn row(&self, id: &str) -> Result<&InstanceRow, BlueprintError> {
        match self.instances.get(id) {
            Some(Some(instance)) => Ok(&instance.row),
            Some(None) => Err(not_found("node instance", id)),
            None if self.has_all_instances => Err(not_found("node instance", id)),
            None => Err(self.miss(DataKey::Instance(id.to_owned()))),
        }
    }

    /// Returns a node of the deployment.
    ///
    /// # Errors
    /// Fails if the node does not exist or the nodes are not loaded yet.
    pub(super) fn node_row(&self, id: &str) -> Result<&'d Node, BlueprintError> {
        let nodes = self.nodes.ok_or_else(|| self.miss(DataKey::Nodes))?;
        let installed = self.installed_nodes.and_then(|installed| installed.get(id));
        installed.or(nodes.get(id)).ok_or_else(|| not_found("node", id))
    }

    /// Records a cache miss. The returned error aborts the evaluation, whose result is then discarded.
    fn miss(&self, key: DataKey) -> BlueprintError {
        let fault = BlueprintError::new(ErrorClass::NotFound, format!("{key:?} has not been read yet"), "");
        self.missing.borrow_mut().insert(key);
        fault
    }

    /// Evaluates each function call in a value separately, innermost first, so that all missing data is found in one
    /// round instead of one item per round. Returns whether anything is missing.
    pub(super) fn collect_missing(&self, value: &PlanValue, evaluate: &dyn Fn(&PlanValue)) -> bool {
        let missing = match value {
            PlanValue::List(items) => items
                .iter()
                .fold(false, |missing, item| self.collect_missing(item, evaluate) | missing),
            PlanValue::Map(map) => map
                .values()
                .fold(false, |missing, item| self.collect_missing(item, evaluate) | missing),
            _ => return false,
        };
        if missing || !is_call(value) {
            return missing;
        }
        let before = self.missing.borrow().len();
        let budget = self.budget.replace(Arc::clone(&self.probe_budget));
        evaluate(value);
        self.budget.replace(budget);
        self.missing.borrow().len() > before
    }
}

pub(super) fn map(value: &Value) -> Map {
    PlanValue::from(value).as_map().cloned().unwrap_or_default()
}

fn text(value: &Value, key: &str) -> Text {
    value[key].as_str().unwrap_or_default().into()
}

fn pairs(list: &Value, first: &str, second: &str) -> Vec<(Text, Text)> {
    let items = list.as_array().into_iter().flatten();
    items.map(|item| (text(item, first), text(item, second))).collect()
}

impl Storage for EvaluationCache<'_> {
    fn memory_budget(&self) -> Arc<MemoryBudget> {
        Arc::clone(&self.budget.borrow())
    }

    fn note_string_function(&self) {
        self.has_string_function.set(true);
    }

    fn input(&self, name: &str) -> Result<Option<PlanValue>, BlueprintError> {
        let mut inputs = self.inputs.borrow_mut();
        if let Some(stored) = self.facts.inputs.get(name).filter(|_| !inputs.contains_key(name)) {
            inputs.insert(name, PlanValue::from(stored));
        }
        Ok(inputs.get(name).cloned())
    }

    fn node(&self, id: &str) -> Result<Arc<StoredNode>, BlueprintError> {
        Ok(Arc::clone(&self.node_row(id)?.stored))
    }

    fn instances_of(&self, node: &str) -> Result<Vec<Arc<StoredInstance>>, BlueprintError> {
        match self.instances_by_node.get(node) {
            Some(ids) => ids.iter().map(|id| self.instance(id)).collect(),
            None if self.has_all_instances => Ok(Vec::new()),
            None => Err(self.miss(DataKey::InstancesOf(node.to_owned()))),
        }
    }

    fn instance(&self, id: &str) -> Result<Arc<StoredInstance>, BlueprintError> {
        let row = self.row(id)?;
        let build = || {
            Arc::new(StoredInstance {
                id: id.into(),
                node_id: row.node_id.as_str().into(),
                index: Some(row.index.into()),
                runtime_properties: map(&row.runtime_properties),
                relationships: pairs(&row.relationships, "target_name", "target_id"),
                scaling_groups: pairs(&row.scaling_groups, "name", "id"),
            })
        };
        let instance = self.instances.get(id).and_then(Option::as_ref);
        Ok(instance.map_or_else(build, |instance| Arc::clone(instance.stored.get_or_init(build))))
    }

    fn runtime_properties(&self, instance: &StoredInstance, path: &[PlanValue]) -> Result<Map, BlueprintError> {
        let name = path.first().and_then(PlanValue::as_str);
        if name.is_none_or(|name| instance.runtime_properties.contains_key(name)) {
            self.attribute_names
                .borrow_mut()
                .insert((instance.id.clone(), name.map(str::to_owned)));
        }
        // Within a runtime property, the restriction already covers everything. The evaluator also bounds the depth.
        if self.restriction.get() != Restriction::None {
            return Ok(instance.runtime_properties.clone());
        }
        let context = EvaluationContext {
            self_id: Some(instance.id.to_string()),
            self_node: Some(instance.node_id.to_string()),
            ..EvaluationContext::default()
        };
        self.attributes(&instance.runtime_properties, path, &context)
    }

    fn secret(&self, name: &str) -> Result<Option<Text>, BlueprintError> {
        if self.protected.contains(&DataKey::Secret(name.to_owned())) {
            self.allow_protected()?;
        }
        let cached = self.secrets.get(name).cloned();
        cached.unwrap_or_else(|| Err(self.miss(DataKey::Secret(name.to_owned()))))
    }

    fn is_json_secret(&self, name: &str) -> bool {
        self.json_secrets.contains(name)
    }

    fn keeps_secret_reference(&self, name: &str) -> bool {
        self.keeps_reference(&DataKey::Secret(name.to_owned()))
    }

    fn keeps_capability_reference(&self, deployment: &str, name: &str) -> bool {
        self.keeps_reference(&DataKey::Capability(deployment.to_owned(), name.to_owned()))
    }

    fn add_derived_secret(&self, value: &Text) {
        self.derived_secrets.borrow_mut().insert(value.clone());
    }

    fn external_secrets(&self) -> Vec<Text> {
        self.secrets_elsewhere.clone()
    }

    fn capability(&self, deployment: &str, name: &str) -> Result<PlanValue, BlueprintError> {
        self.used.borrow_mut().insert(deployment.to_owned());
        self.capability_of(deployment, name)
    }

    fn group_capability(&self, path: &[PlanValue]) -> Result<PlanValue, BlueprintError> {
        super::group::capability(self, path)
    }

    fn consumers(&self) -> Result<Vec<(Text, Text)>, BlueprintError> {
        self.consumers.clone().ok_or_else(|| self.miss(DataKey::Consumers))
    }

    fn label(&self, key: &str) -> Result<Vec<Text>, BlueprintError> {
        // Label keys are stored in lowercase.
        let lower = key.to_lowercase();
        let labels = self.facts.labels.as_array().into_iter().flatten();
        let mut labels: Vec<_> = labels.filter(|label| label["key"] == lower).collect();
        // Blueprints select label values by their index in this order.
        labels.sort_by_key(|label| (label["created_at"].as_str(), label["value"].as_str()));
        let mut values: Vec<Text> = Vec::new();
        for value in labels.into_iter().map(|label| text(label, "value")) {
            if !values.contains(&value) {
                values.push(value);
            }
        }
        if values.is_empty() {
            let message = format!("The deployment `{}` has no label `{key}`", self.facts.id);
            return Err(BlueprintError::new(ErrorClass::FunctionEvaluation, message, ""));
        }
        Ok(values)
    }

    fn environment(&self) -> Result<Text, BlueprintError> {
        let parent = self.label(PARENT).ok().and_then(|values| values.into_iter().next());
        parent.ok_or_else(|| {
            let message = format!(
                "The deployment `{}` has no environment: it has no `{PARENT}` label",
                self.facts.id
            );
            BlueprintError::new(ErrorClass::FunctionEvaluation, message, "")
        })
    }

    fn sys(&self, entity: &str, property: &str) -> Result<PlanValue, BlueprintError> {
        let found: &str = match (entity, property) {
            ("tenant", "name") => &self.facts.tenant,
            ("deployment", "id") => &self.facts.id,
            ("deployment", "name") => &self.facts.display_name,
            ("deployment", "blueprint") => &self.facts.blueprint.id,
            ("deployment", "owner") => &self.facts.owner,
            _ => return Err(not_found("system property", &format!("{entity} {property}"))),
        };
        Ok(found.into())
    }
}
