//! The description of an operation to run: its context (docs/development/operation-protocol.md#the-context), its inputs
//! and its node instances.

use conclave_types::Credential;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::PluginSpec;

/// One attempt at an operation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OperationCall {
    /// Identifies the tenant, the execution and the function to call.
    pub context: OperationContext,
    /// The operation's inputs, with intrinsic functions evaluated.
    pub inputs: Map<String, Value>,
    /// The object that the operation acts on, as read from the database before the call.
    pub subject: Subject,
    /// The plugin that provides the function.
    pub plugin: PluginSpec,
    /// The execution token, which the plugin uses to call the REST API.
    pub token: Credential,
}

/// The object that an operation acts on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Subject {
    /// The deployment itself.
    Deployment,
    NodeInstance(Box<NodeWithInstance>),
    /// A relationship between two node instances.
    Relationship {
        source: Box<NodeWithInstance>,
        target: Box<NodeWithInstance>,
    },
}

impl Subject {
    pub(crate) fn end(&self, which: EndOfRelationship) -> Option<&NodeWithInstance> {
        match (self, which) {
            (Self::NodeInstance(end), EndOfRelationship::Own) => Some(end),
            (Self::Relationship { source, .. }, EndOfRelationship::Source) => Some(source),
            (Self::Relationship { target, .. }, EndOfRelationship::Target) => Some(target),
            _ => None,
        }
    }

    pub(crate) fn end_mut(&mut self, which: EndOfRelationship) -> Option<&mut NodeWithInstance> {
        match (self, which) {
            (Self::NodeInstance(end), EndOfRelationship::Own) => Some(end),
            (Self::Relationship { source, .. }, EndOfRelationship::Source) => Some(source),
            (Self::Relationship { target, .. }, EndOfRelationship::Target) => Some(target),
            _ => None,
        }
    }
}

/// Selects one node instance of a [`Subject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndOfRelationship {
    /// The only instance, in an operation on a node instance.
    Own,
    /// A relationship's source.
    Source,
    /// A relationship's target.
    Target,
}

/// A node instance with its node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeWithInstance {
    pub node: NodeView,
    pub instance: InstanceView,
}

/// The fields of a node that an operation can read. They are read-only.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct NodeView {
    /// The node's ID, which is also its name.
    pub id: String,
    pub type_name: String,
    /// The node's type and its ancestors, starting with the root type.
    pub type_hierarchy: Vec<String>,
    /// The properties, with intrinsic functions evaluated.
    pub properties: Map<String, Value>,
    pub number_of_instances: u32,
}

/// The fields of a node instance that an operation can read. The operation may change the runtime properties.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct InstanceView {
    pub id: String,
    /// The lifecycle state.
    #[serde(default)]
    pub state: String,
    /// The version that was read. An update must specify it.
    pub version: i32,
    /// The instance's number within its node, starting at 1.
    pub index: i32,
    /// The ID of the host instance that this instance runs on.
    pub host_id: Option<String>,
    /// The host's address: its runtime property `ip`, or else its node's property `ip`.
    pub host_ip: Option<String>,
    /// The runtime properties, with intrinsic functions evaluated.
    pub runtime_properties: Map<String, Value>,
    pub system_properties: Map<String, Value>,
    /// The relationships, in the format of the REST API.
    pub relationships: Vec<Value>,
    /// The scaling groups that the instance belongs to.
    pub scaling_groups: Vec<Value>,
}

/// The parsed `__cloudify_context`. The fields that this crate uses are typed, and the rest are kept for `ctx` to read.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct OperationContext {
    /// The ID of this attempt.
    pub task_id: Option<String>,
    /// Dotted path of the function, such as `script_runner.tasks.run`.
    pub task_name: String,
    pub execution_id: Option<String>,
    pub deployment_id: Option<String>,
    /// Distinguishes the deployment from earlier deployments with the same ID.
    pub deployment_number: Option<i64>,
    pub blueprint_id: Option<String>,
    /// The tenant that owns the blueprint. It differs from `tenant` only for another tenant's global blueprint.
    pub blueprint_tenant: Option<String>,
    /// The blueprints that the deployment had before its updates. Plugins keep paths into them.
    #[serde(default)]
    pub former_blueprints: Vec<String>,
    pub tenant: Option<String>,
    /// The name in the form `interface.operation`.
    pub operation_name: Option<String>,
    /// Timeout in seconds, after which the process is killed.
    pub timeout: Option<f64>,
    /// Whether the operation may be retried after a timeout.
    pub timeout_recoverable: bool,
    /// Extra environment variables.
    pub execution_env: Vec<(String, String)>,
    /// All fields, as they were received.
    pub fields: Map<String, Value>,
}

/// An error from parsing an operation's context.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// A required field is missing.
    #[error("the operation's context has no {0:?}")]
    Missing(&'static str),
    /// A field does not have the type that the protocol specifies.
    #[error("the operation's context has a {field:?} that is not {expected}")]
    Malformed {
        field: &'static str,
        /// A description of the expected type.
        expected: &'static str,
    },
}

impl OperationContext {
    /// Returns the value that the setting `insecure_hosts` had when the operation was sent.
    pub fn insecure_hosts(&self) -> Vec<String> {
        let hosts = self.fields.get("insecure_hosts").and_then(Value::as_array);
        let names = hosts.into_iter().flatten().filter_map(Value::as_str);
        names.map(str::to_owned).collect()
    }

    /// Returns whether the operation belongs to an uninstall, which no quota may block.
    pub fn is_uninstall(&self) -> bool {
        self.fields
            .get("workflow_id")
            .is_some_and(|workflow| workflow == "uninstall")
    }

    /// Parses and validates the context. Unknown fields are kept.
    ///
    /// # Errors
    /// Fails if `task_name` is missing or a known field has the wrong type.
    pub fn parse(context: &Value) -> Result<Self, ContextError> {
        let fields = context.as_object().ok_or(ContextError::Malformed {
            field: "__cloudify_context",
            expected: "an object",
        })?;
        let operation = match fields.get("operation") {
            None | Some(Value::Null) => None,
            Some(Value::Object(operation)) => Some(operation),
            Some(_) => {
                return Err(ContextError::Malformed {
                    field: "operation",
                    expected: "an object",
                });
            }
        };
        let tenant = match fields.get("tenant") {
            Some(Value::Object(tenant)) => string_field(tenant, "name")?,
            _ => string_field(fields, "tenant_name")?,
        };
        Ok(Self {
            task_id: string_field(fields, "task_id")?,
            task_name: string_field(fields, "task_name")?.ok_or(ContextError::Missing("task_name"))?,
            execution_id: string_field(fields, "execution_id")?,
            deployment_id: string_field(fields, "deployment_id")?,
            deployment_number: None,
            blueprint_id: string_field(fields, "blueprint_id")?,
            blueprint_tenant: tenant.clone(),
            former_blueprints: Vec::new(),
            tenant,
            operation_name: operation
                .map(|operation| string_field(operation, "name"))
                .transpose()?
                .flatten(),
            timeout: timeout(fields)?,
            timeout_recoverable: fields
                .get("timeout_recoverable")
                .and_then(Value::as_bool)
                .unwrap_or(false),
            execution_env: parse_execution_env(fields)?,
            fields: fields.clone(),
        })
    }
}

impl OperationCall {
    /// Returns the instance that owns the operation. For a relationship, this is the end that the context's `node_id`
    /// names.
    pub(crate) fn own_end(&self) -> Option<EndOfRelationship> {
        match &self.subject {
            Subject::Deployment => None,
            Subject::NodeInstance(_) => Some(EndOfRelationship::Own),
            Subject::Relationship { source, target } => {
                let named = self.context.fields.get("node_id").and_then(Value::as_str);
                let is_target = source != target && named == Some(target.instance.id.as_str());
                Some(if is_target {
                    EndOfRelationship::Target
                } else {
                    EndOfRelationship::Source
                })
            }
        }
    }

    /// Returns the `kwargs` of the task message for a Python agent. `hosts` and `port` are the addresses of the
    /// managers.
    #[must_use]
    pub fn to_kwargs(&self, hosts: &[String], port: u16) -> Value {
        let context = crate::context::fields(self, &Map::new(), hosts, port);
        self.inputs
            .clone()
            .into_iter()
            .chain([("__cloudify_context".to_owned(), context.into())])
            .collect()
    }
}

fn string_field(fields: &Map<String, Value>, field: &'static str) -> Result<Option<String>, ContextError> {
    match fields.get(field) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(ContextError::Malformed {
            field,
            expected: "a string",
        }),
    }
}

fn timeout(fields: &Map<String, Value>) -> Result<Option<f64>, ContextError> {
    let malformed = ContextError::Malformed {
        field: "timeout",
        expected: "a positive number of seconds",
    };
    match fields.get("timeout") {
        None | Some(Value::Null) => Ok(None),
        Some(value) => match crate::python_text::seconds(value) {
            // Python treats zero as "no timeout".
            Some(0.0) => Ok(None),
            // Adding more than 30 years to the current time could overflow.
            Some(seconds) if seconds > 1e9 => Ok(None),
            Some(seconds) if seconds > 0.0 => Ok(Some(seconds)),
            _ => Err(malformed),
        },
    }
}

fn parse_execution_env(fields: &Map<String, Value>) -> Result<Vec<(String, String)>, ContextError> {
    match fields.get("execution_env") {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::Object(variables)) => Ok(variables
            .iter()
            .map(|(name, value)| (name.clone(), crate::python_text::environment_value(value)))
            .collect()),
        Some(_) => Err(ContextError::Malformed {
            field: "execution_env",
            expected: "an object",
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_huge_timeout_means_no_timeout() {
        let fields = json!({"timeout": 1e20});
        assert_eq!(timeout(fields.as_object().unwrap()).unwrap(), None);
    }

    #[test]
    fn context_has_the_fields_of_a_task_message() {
        let fields = json!({
            "task_name": "script_runner.tasks.run", "task_id": "t", "tenant": {"name": "default_tenant"},
            "operation": {"name": "cloudify.interfaces.lifecycle.create", "retry_number": 0}, "timeout": "2.5",
            "execution_env": {"A": 1},
        });
        let context = OperationContext::parse(&fields).unwrap();
        assert_eq!(context.tenant.as_deref(), Some("default_tenant"));
        assert_eq!(
            context.operation_name.as_deref(),
            Some("cloudify.interfaces.lifecycle.create")
        );
        assert_eq!(context.timeout, Some(2.5));
        assert_eq!(context.execution_env, [("A".to_string(), "1".to_string())]);
    }

    #[test]
    fn context_errors_name_the_invalid_field() {
        let parse = |value: Value| OperationContext::parse(&value).map(|_| ()).unwrap_err();
        assert_eq!(parse(json!({})), ContextError::Missing("task_name"));
        assert!(parse(json!({"task_name": 1})).to_string().contains("task_name"));
        assert!(
            parse(json!({"task_name": "a", "timeout": -1}))
                .to_string()
                .contains("timeout")
        );
        assert!(parse(json!([])).to_string().contains("an object"));
    }
}
