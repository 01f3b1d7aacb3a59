//! What an evaluation knows of a deployment, and what it misses: the pure half of it.

use std::cell::{OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use conclave_blueprint::functions::{Storage, StoredInstance, StoredNode, holds_calls, is_call, not_found};
use conclave_blueprint::{Class, Fault, Map, Text, Value as PlanValue};
use conclave_store::{DeploymentFacts, GroupMember, InstanceRow, NodeRow};
use serde_json::Value;

const CONTAINED_IN: &str = "cloudify.relationships.contained_in";
const PARENT: &str = "csys-obj-parent";

/// Something that has to be read before a function has a value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Need {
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

/// A node as it is stored, and as functions see it.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) row: NodeRow,
    pub(super) stored: Arc<StoredNode>,
    /// Whether a function is among its properties.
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
            let has_functions = stored.properties.values().any(holds_calls);
            let node = Node {
                has_functions,
                stored: Arc::new(stored),
                row,
            };
            (node.row.id.clone(), node)
        })
        .collect()
}

/// An instance as it was read; as functions see it when one asks.
#[derive(Debug)]
struct Instance {
    row: InstanceRow,
    stored: OnceCell<Arc<StoredInstance>>,
}

/// A deployment as far as it has been read for one evaluation.
#[derive(Debug)]
pub(super) struct Known<'d> {
    pub(super) facts: &'d DeploymentFacts,
    nodes: Option<&'d Nodes>,
    /// None for what was looked for and is not there.
    instances: HashMap<String, Option<Instance>>,
    /// Ids in the order of their indexes.
    of_nodes: HashMap<String, Vec<String>>,
    /// Whether every instance was read.
    is_whole: bool,
    pub(super) secrets: HashMap<String, Result<Option<Text>, Fault>>,
    pub(super) capabilities: HashMap<(String, String), Result<PlanValue, Fault>>,
    /// Members by group, in the order of their ids.
    pub(super) groups: HashMap<String, Result<Vec<GroupMember>, Fault>>,
    /// Ids, and names for people.
    pub(super) consumers: Option<Vec<(Text, Text)>>,
    /// Secrets that are in capabilities.
    pub(super) secrets_elsewhere: Vec<Text>,
    /// Deployments that functions name.
    used: RefCell<HashSet<String>>,
    missing: RefCell<HashSet<Need>>,
}

impl<'d> Known<'d> {
    pub(super) fn new(facts: &'d DeploymentFacts, nodes: Option<&'d Nodes>) -> Self {
        Self {
            facts,
            nodes,
            instances: HashMap::new(),
            of_nodes: HashMap::new(),
            is_whole: false,
            secrets: HashMap::new(),
            capabilities: HashMap::new(),
            groups: HashMap::new(),
            consumers: None,
            secrets_elsewhere: Vec::new(),
            used: RefCell::default(),
            missing: RefCell::default(),
        }
    }

    /// What was asked for in vain since this was last called.
    pub(super) fn take_missing(&mut self) -> HashSet<Need> {
        std::mem::take(self.missing.get_mut())
    }

    /// Every secret that was read, here or for a capability.
    pub(super) fn secrets_read(&self) -> Vec<Text> {
        let own = self.secrets.values().filter_map(|secret| secret.clone().ok().flatten());
        own.chain(self.secrets_elsewhere.iter().cloned()).collect()
    }

    /// The deployments that functions have named.
    pub(super) fn take_used(&mut self) -> HashSet<String> {
        std::mem::take(self.used.get_mut())
    }

    /// A capability of another deployment.
    pub(super) fn capability_of(&self, deployment: &str, name: &str) -> Result<PlanValue, Fault> {
        let key = (deployment.to_owned(), name.to_owned());
        match self.capabilities.get(&key) {
            Some(known) => known.clone(),
            None => Err(self.miss(Need::Capability(key.0, key.1))),
        }
    }

    /// The deployments of a group.
    pub(super) fn group(&self, id: &str) -> Result<&[GroupMember], Fault> {
        match self.groups.get(id) {
            Some(Ok(members)) => Ok(members),
            Some(Err(fault)) => Err(fault.clone()),
            None => Err(self.miss(Need::Group(id.to_owned()))),
        }
    }

    pub(super) fn set_nodes(&mut self, nodes: &'d Nodes) {
        self.nodes = Some(nodes);
    }

    /// Takes the instances that were found of those with these ids.
    pub(super) fn add_instances(&mut self, asked: &[String], found: Vec<InstanceRow>) {
        for id in asked {
            self.instances.entry(id.clone()).or_insert(None);
        }
        self.keep(found);
    }

    /// Takes all instances of these nodes, in the order of their indexes.
    pub(super) fn add_instances_of(&mut self, nodes: &[String], found: Vec<InstanceRow>) {
        for node in nodes {
            self.of_nodes.insert(node.clone(), Vec::new());
        }
        self.order(&found);
        self.keep(found);
    }

    /// Takes all instances, in the order of their indexes.
    pub(super) fn add_all_instances(&mut self, found: Vec<InstanceRow>) {
        self.is_whole = true;
        self.of_nodes.clear();
        self.order(&found);
        self.keep(found);
    }

    fn order(&mut self, found: &[InstanceRow]) {
        for row in found {
            self.of_nodes
                .entry(row.node_id.clone())
                .or_default()
                .push(row.id.clone());
        }
    }

    fn keep(&mut self, found: Vec<InstanceRow>) {
        for row in found {
            let instance = Instance {
                row,
                stored: OnceCell::new(),
            };
            self.instances.insert(instance.row.id.clone(), Some(instance));
        }
    }

    /// An instance that was read.
    ///
    /// # Errors
    /// When there is none.
    pub(super) fn row(&self, id: &str) -> Result<&InstanceRow, Fault> {
        match self.instances.get(id) {
            Some(Some(instance)) => Ok(&instance.row),
            Some(None) => Err(not_found("node instance", id)),
            None if self.is_whole => Err(not_found("node instance", id)),
            None => Err(self.miss(Need::Instance(id.to_owned()))),
        }
    }

    /// A node of the deployment.
    ///
    /// # Errors
    /// When there is none.
    pub(super) fn node_row(&self, id: &str) -> Result<&'d Node, Fault> {
        let nodes = self.nodes.ok_or_else(|| self.miss(Need::Nodes))?;
        nodes.get(id).ok_or_else(|| not_found("node", id))
    }

    /// Notes what is missing. The fault ends the evaluation, whose outcome does not count then.
    fn miss(&self, need: Need) -> Fault {
        let fault = Fault::new(Class::NotFound, format!("{need:?} has not been read yet"), "");
        self.missing.borrow_mut().insert(need);
        fault
    }

    /// Evaluates every call in a value by itself, from the inside out: what they miss is noted at once, not one thing a round. Whether
    /// anything is missing.
    pub(super) fn survey(&self, value: &PlanValue, evaluate: &dyn Fn(&PlanValue)) -> bool {
        let missing = match value {
            PlanValue::List(items) => items
                .iter()
                .fold(false, |missing, item| self.survey(item, evaluate) | missing),
            PlanValue::Map(map) => map
                .values()
                .fold(false, |missing, item| self.survey(item, evaluate) | missing),
            _ => return false,
        };
        if missing || !is_call(value) {
            return missing;
        }
        let before = self.missing.borrow().len();
        evaluate(value);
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

impl Storage for Known<'_> {
    fn input(&self, name: &str) -> Result<Option<PlanValue>, Fault> {
        Ok(self.facts.inputs.get(name).map(PlanValue::from))
    }

    fn node(&self, id: &str) -> Result<Arc<StoredNode>, Fault> {
        Ok(Arc::clone(&self.node_row(id)?.stored))
    }

    fn instances_of(&self, node: &str) -> Result<Vec<Arc<StoredInstance>>, Fault> {
        match self.of_nodes.get(node) {
            Some(ids) => ids.iter().map(|id| self.instance(id)).collect(),
            None if self.is_whole => Ok(Vec::new()),
            None => Err(self.miss(Need::InstancesOf(node.to_owned()))),
        }
    }

    fn instance(&self, id: &str) -> Result<Arc<StoredInstance>, Fault> {
        let row = self.row(id)?;
        let make = || {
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
        Ok(instance.map_or_else(make, |instance| Arc::clone(instance.stored.get_or_init(make))))
    }

    fn secret(&self, name: &str) -> Result<Option<Text>, Fault> {
        let known = self.secrets.get(name).cloned();
        known.unwrap_or_else(|| Err(self.miss(Need::Secret(name.to_owned()))))
    }

    fn secrets_elsewhere(&self) -> Vec<Text> {
        self.secrets_elsewhere.clone()
    }

    fn capability(&self, deployment: &str, name: &str) -> Result<PlanValue, Fault> {
        self.used.borrow_mut().insert(deployment.to_owned());
        self.capability_of(deployment, name)
    }

    fn group_capability(&self, path: &[PlanValue]) -> Result<PlanValue, Fault> {
        super::group::capability(self, path)
    }

    fn consumers(&self) -> Result<Vec<(Text, Text)>, Fault> {
        self.consumers.clone().ok_or_else(|| self.miss(Need::Consumers))
    }

    fn label(&self, key: &str) -> Result<Vec<Text>, Fault> {
        // Keys are stored in small letters.
        let lower = key.to_lowercase();
        let labels = self.facts.labels.as_array().into_iter().flatten();
        let mut labels: Vec<_> = labels.filter(|label| label["key"] == lower).collect();
        // Blueprints ask for them by their place in this order.
        labels.sort_by_key(|label| (label["created_at"].as_str(), label["value"].as_str()));
        let mut values: Vec<Text> = Vec::new();
        for value in labels.into_iter().map(|label| text(label, "value")) {
            if !values.contains(&value) {
                values.push(value);
            }
        }
        if values.is_empty() {
            let message = format!("The deployment `{}` has no label `{key}`", self.facts.id);
            return Err(Fault::new(Class::FunctionEvaluation, message, ""));
        }
        Ok(values)
    }

    fn environment(&self) -> Result<Text, Fault> {
        let parent = self.label(PARENT).ok().and_then(|values| values.into_iter().next());
        parent.ok_or_else(|| {
            let message = format!(
                "The deployment `{}` has no environment: it has no `{PARENT}` label",
                self.facts.id
            );
            Fault::new(Class::FunctionEvaluation, message, "")
        })
    }

    fn sys(&self, entity: &str, property: &str) -> Result<PlanValue, Fault> {
        let found = match (entity, property) {
            ("tenant", "name") => &self.facts.tenant,
            ("deployment", "id") => &self.facts.id,
            ("deployment", "name") => &self.facts.display_name,
            ("deployment", "blueprint") => &self.facts.blueprint.id,
            ("deployment", "owner") => &self.facts.owner,
            _ => return Err(not_found("system property", &format!("{entity} {property}"))),
        };
        Ok(found.as_str().into())
    }
}
