//! The interface to the data that functions read at run time.

use std::sync::Arc;

use crate::{BlueprintError, ErrorClass, Map, MemoryBudget, Text, Value};

/// A stored node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredNode {
    /// The name of the node template.
    pub id: Text,
    /// Property values, which may contain calls.
    pub properties: Map,
    /// The containing node: the target of a relationship derived from `cloudify.relationships.contained_in`.
    pub container: Option<Text>,
}

/// A stored node instance.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredInstance {
    pub id: Text,
    pub node_id: Text,
    /// The index among the instances of the same node.
    pub index: Option<i64>,
    /// The values that operations stored. They may contain calls.
    pub runtime_properties: Map,
    /// The target node and target instance of each relationship.
    pub relationships: Vec<(Text, Text)>,
    /// The name and ID of each scaling group between the instance and its container, innermost first.
    pub scaling_groups: Vec<(Text, Text)>,
}

/// The data that functions read at run time. The REST API and the workflow engine each have an implementation.
///
/// Any method may return an implementation-specific error if the store fails.
pub trait Storage {
    /// Returns the budget for the results of functions. Evaluations whose results are kept together must share one.
    fn memory_budget(&self) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget::for_functions())
    }

    /// Returns the value of an input.
    fn input(&self, name: &str) -> Result<Option<Value>, BlueprintError>;

    /// Returns a node.
    ///
    /// # Errors
    /// If the node does not exist ([`not_found`]).
    fn node(&self, id: &str) -> Result<Arc<StoredNode>, BlueprintError>;

    /// Returns the instances of a node, ordered by index. The list is empty if the node does not exist.
    fn instances_of(&self, node: &str) -> Result<Vec<Arc<StoredInstance>>, BlueprintError>;

    /// Returns a node instance.
    ///
    /// # Errors
    /// If the instance does not exist ([`not_found`]).
    fn instance(&self, id: &str) -> Result<Arc<StoredInstance>, BlueprintError>;

    /// Returns the runtime properties in which `get_attribute` looks up `path`. The caller evaluates the functions in
    /// them.
    ///
    /// # Errors
    /// If the storage evaluates the functions itself and that fails.
    fn runtime_properties(&self, instance: &StoredInstance, _path: &[Value]) -> Result<Map, BlueprintError> {
        Ok(instance.runtime_properties.clone())
    }

    /// Returns a secret, or `None` if it does not exist.
    fn secret(&self, name: &str) -> Result<Option<Text>, BlueprintError>;

    /// Returns whether the text of a secret is the JSON of its value, and not the value itself.
    fn is_json_secret(&self, _name: &str) -> bool {
        false
    }

    /// Returns whether a call that reads this secret stays in the result, for another deployment to evaluate.
    fn keeps_secret_reference(&self, _name: &str) -> bool {
        false
    }

    /// Returns whether a call that reads this capability stays in the result, because it contains a secret.
    fn keeps_capability_reference(&self, _deployment: &str, _name: &str) -> bool {
        false
    }

    /// Reports that a string function was evaluated, which may have changed a secret in its arguments.
    fn note_string_function(&self) {}

    /// Reports a string that was computed from a secret, and so is a secret too.
    fn add_derived_secret(&self, _value: &Text) {}

    /// Returns the secrets contained in values from other deployments. They must be redacted from errors.
    fn external_secrets(&self) -> Vec<Text> {
        Vec::new()
    }

    /// Returns the evaluated value of another deployment's capability.
    ///
    /// # Errors
    /// If the capability does not exist.
    fn capability(&self, deployment: &str, name: &str) -> Result<Value, BlueprintError> {
        Err(not_found(&format!("capability '{name}' of deployment"), deployment))
    }

    /// Returns the result of `get_group_capability` for these arguments.
    ///
    /// # Errors
    /// If the group or capability does not exist.
    fn group_capability(&self, path: &[Value]) -> Result<Value, BlueprintError> {
        Err(not_found(
            "deployment group",
            &path.first().map(Value::to_string).unwrap_or_default(),
        ))
    }

    /// Returns the values of a label of this deployment, in order.
    ///
    /// # Errors
    /// If the label does not exist.
    fn label(&self, key: &str) -> Result<Vec<Text>, BlueprintError> {
        Err(not_found("label", key))
    }

    /// Returns the deployment that is the environment of this one: the value of the `csys-obj-parent` label.
    ///
    /// # Errors
    /// If the deployment has no environment.
    fn environment(&self) -> Result<Text, BlueprintError> {
        let parent = self.label("csys-obj-parent")?.into_iter().next();
        parent.ok_or_else(|| not_found("label", "csys-obj-parent"))
    }

    /// Returns a system property for `get_sys`.
    ///
    /// # Errors
    /// If the property does not exist.
    fn sys(&self, entity: &str, property: &str) -> Result<Value, BlueprintError> {
        Err(not_found("system property", &format!("{entity} {property}")))
    }

    /// Returns the ID and name of each deployment that uses this one.
    fn consumers(&self) -> Result<Vec<(Text, Text)>, BlueprintError> {
        Ok(Vec::new())
    }
}

/// Returns the error for an entity that does not exist.
pub fn not_found(kind: &str, name: &str) -> BlueprintError {
    BlueprintError::new(ErrorClass::NotFound, format!("{kind} '{name}' was not found"), "")
}
