//! The attribute tree of the `ctx` object.

use serde_json::{Map, Value, json};

use super::arguments::CtxError;
use super::query::ManagerQuery;
use crate::call::{EndOfRelationship, InstanceView, NodeView, NodeWithInstance, OperationCall, Subject};

/// The `ctx` object or one of its nested attributes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum CtxAttribute {
    /// `ctx` itself.
    Root,
    /// `ctx.deployment`.
    Deployment,
    /// `ctx.blueprint`.
    Blueprint,
    /// `ctx.operation`.
    Operation,
    /// `ctx.plugin`.
    Plugin,
    /// `ctx.logger`.
    Logger,
    /// `ctx.source`, `ctx.target`.
    End(EndOfRelationship),
    /// `.node`.
    Node(EndOfRelationship),
    /// `.instance`.
    Instance(EndOfRelationship),
    /// `.instance.runtime_properties`, the only writable attribute.
    RuntimeProperties(EndOfRelationship),
    /// A plain value. Mappings can be read by path.
    Value(Value),
    /// A value that must be fetched with a query.
    Query(ManagerQuery),
    /// A function to call with the remaining arguments.
    Function(Function),
}

/// A function of the `ctx` object.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Function {
    Returns,
    AbortOperation,
    RetryOperation,
    /// `ctx.operation.retry`. Unlike [`Function::RetryOperation`], it does not make the `ctx` command exit with an
    /// error.
    Retry,
    Log(&'static str),
    SendEvent,
    GetResource,
    GetResourceAndRender,
    GetDeploymentResource,
    GetBlueprintResource,
    DownloadResource,
    DownloadResourceAndRender,
    DownloadDirectory,
    UploadDeploymentFile,
    DeleteDeploymentFile,
    GetConfig,
    GetExecution,
    GetOperation,
    GetManagers,
    GetBrokers,
    /// `ctx.capabilities.get_all`.
    GetCapabilities,
    Update(EndOfRelationship),
    Refresh(EndOfRelationship),
    PropertiesGet(EndOfRelationship),
    PropertiesPop(EndOfRelationship),
    PropertiesUpdate(EndOfRelationship),
    PropertiesClear(EndOfRelationship),
}

impl Function {
    /// Returns the parameter names in positional order.
    pub(super) fn parameters(self) -> &'static [&'static str] {
        match self {
            Self::Returns => &["value"],
            Self::AbortOperation => &["message"],
            Self::RetryOperation | Self::Retry => &["message", "retry_after"],
            Self::Log(_) => &["msg"],
            Self::SendEvent => &["event"],
            Self::GetResource | Self::GetDeploymentResource | Self::GetBlueprintResource => &["resource_path"],
            Self::GetResourceAndRender => &["resource_path", "template_variables"],
            Self::DownloadResource => &["resource_path", "target_path"],
            Self::DownloadResourceAndRender => &["resource_path", "target_path", "template_variables"],
            Self::DownloadDirectory => &["directory_path", "target_path"],
            Self::UploadDeploymentFile => &["target_file_path", "src_file", "src_file_mtime"],
            Self::DeleteDeploymentFile => &["file_path"],
            Self::GetConfig => &["name", "scope"],
            Self::GetExecution => &["execution_id"],
            Self::GetManagers | Self::GetBrokers => &["network"],
            Self::Refresh(_) => &["force"],
            Self::PropertiesGet(_) | Self::PropertiesPop(_) => &["key", "default"],
            Self::GetOperation
            | Self::GetCapabilities
            | Self::Update(_)
            | Self::PropertiesUpdate(_)
            | Self::PropertiesClear(_) => &[],
        }
    }
}

/// Context fields that are exposed unchanged.
const PASSTHROUGH_FIELDS: [&str; 17] = [
    "execution_id",
    "workflow_id",
    "workflow_parameters",
    "execution_creator_username",
    "task_id",
    "task_name",
    "task_queue",
    "task_target",
    "timeout",
    "timeout_recoverable",
    "execution_env",
    "execution_token",
    "rest_token",
    "rest_host",
    "rest_port",
    "rest_ssl_cert",
    "bypass_maintenance",
];

impl CtxAttribute {
    /// Returns the child attribute with this name, or `None` if there is none.
    pub(crate) fn attribute(&self, call: &OperationCall, segment: &str) -> Result<Option<Self>, CtxError> {
        let name = segment.replace('-', "_");
        match self {
            Self::Root => root(call, &name),
            Self::Deployment => Ok(deployment(call, &name)),
            Self::Blueprint => Ok((name == "id").then(|| Self::field(call, "blueprint_id"))),
            Self::Operation => Ok(operation(call, &name)),
            Self::Plugin => Ok(plugin(call, &name)),
            Self::Logger => Ok(logger(&name)),
            Self::End(which) => Ok(match name.as_str() {
                "node" => Some(Self::Node(*which)),
                "instance" => Some(Self::Instance(*which)),
                _ => None,
            }),
            Self::Node(which) => Ok(node(end(call, *which)?, &name).map(Self::Value)),
            Self::Instance(which) => instance(call, *which, &name),
            Self::RuntimeProperties(which) => Ok(properties(*which, &name)),
            Self::Query(ManagerQuery::Capabilities) => {
                Ok((name == "get_all").then_some(Self::Function(Function::GetCapabilities)))
            }
            Self::Value(_) | Self::Query(_) | Self::Function(_) => Ok(None),
        }
    }

    fn field(call: &OperationCall, name: &str) -> Self {
        Self::Value(call.context.fields.get(name).cloned().unwrap_or(Value::Null))
    }
}

fn root(call: &OperationCall, name: &str) -> Result<Option<CtxAttribute>, CtxError> {
    if PASSTHROUGH_FIELDS.contains(&name) {
        return Ok(Some(CtxAttribute::field(call, name)));
    }
    Ok(Some(match name {
        "node" | "instance" => match call.subject {
            Subject::NodeInstance(_) if name == "node" => CtxAttribute::Node(EndOfRelationship::Own),
            Subject::NodeInstance(_) => CtxAttribute::Instance(EndOfRelationship::Own),
            _ => return Err(wrong_context_error("ctx.node/ctx.instance", "node-instance", call)),
        },
        "source" | "target" => match call.subject {
            Subject::Relationship { .. } if name == "source" => CtxAttribute::End(EndOfRelationship::Source),
            Subject::Relationship { .. } => CtxAttribute::End(EndOfRelationship::Target),
            _ => {
                return Err(wrong_context_error(
                    "ctx.source/ctx.target",
                    "relationship-instance",
                    call,
                ));
            }
        },
        "type" => CtxAttribute::Value(json!(subject_type(call))),
        "task_type" => CtxAttribute::field(call, "type"),
        "tenant_name" => CtxAttribute::Value(json!(call.context.tenant)),
        "local" => CtxAttribute::Value(json!(false)),
        "resume" => CtxAttribute::Value(json!(call.context.fields.get("resume") == Some(&json!(true)))),
        "local_deployment_workdir" => CtxAttribute::Query(ManagerQuery::DeploymentWorkdir),
        "tenant" => CtxAttribute::Query(ManagerQuery::Tenant),
        "provider_context" => CtxAttribute::Query(ManagerQuery::ProviderContext),
        "bootstrap_context" => CtxAttribute::Query(ManagerQuery::BootstrapContext),
        "capabilities" => match call.subject {
            Subject::Deployment => {
                return Err(wrong_context_error(
                    "capabilities",
                    "node-instance/relationship-instance",
                    call,
                ));
            }
            _ => CtxAttribute::Query(ManagerQuery::Capabilities),
        },
        "deployment" => CtxAttribute::Deployment,
        "blueprint" => CtxAttribute::Blueprint,
        "operation" => CtxAttribute::Operation,
        "plugin" => CtxAttribute::Plugin,
        "logger" => CtxAttribute::Logger,
        _ => return Ok(function(name).map(CtxAttribute::Function)),
    }))
}

fn function(name: &str) -> Option<Function> {
    Some(match name {
        "returns" => Function::Returns,
        "abort_operation" => Function::AbortOperation,
        "retry_operation" => Function::RetryOperation,
        "send_event" => Function::SendEvent,
        "get_resource" => Function::GetResource,
        "get_resource_and_render" => Function::GetResourceAndRender,
        "get_deployment_resource" => Function::GetDeploymentResource,
        "get_blueprint_resource" => Function::GetBlueprintResource,
        "download_resource" => Function::DownloadResource,
        "download_resource_and_render" => Function::DownloadResourceAndRender,
        "download_directory" => Function::DownloadDirectory,
        "upload_deployment_file" => Function::UploadDeploymentFile,
        "delete_deployment_file" => Function::DeleteDeploymentFile,
        "get_config" => Function::GetConfig,
        "get_execution" => Function::GetExecution,
        "get_operation" => Function::GetOperation,
        "get_managers" => Function::GetManagers,
        "get_brokers" => Function::GetBrokers,
        _ => return None,
    })
}

fn subject_type(call: &OperationCall) -> &'static str {
    match call.subject {
        Subject::Deployment => "deployment",
        Subject::NodeInstance(_) => "node-instance",
        Subject::Relationship { .. } => "relationship-instance",
    }
}

fn wrong_context_error(attribute: &str, required: &str, call: &OperationCall) -> CtxError {
    let used = subject_type(call);
    CtxError::non_recoverable(format!(
        "{attribute} can only be used in a {required} context but used in a {used} context."
    ))
}

fn deployment(call: &OperationCall, name: &str) -> Option<CtxAttribute> {
    Some(match name {
        "id" => CtxAttribute::field(call, "deployment_id"),
        "display_name" => CtxAttribute::field(call, "deployment_display_name"),
        "creator" => CtxAttribute::field(call, "deployment_creator"),
        "resource_tags" => CtxAttribute::field(call, "deployment_resource_tags"),
        "runtime_only_evaluation" => CtxAttribute::field(call, "runtime_only_evaluation"),
        "tenant_name" => CtxAttribute::Value(json!(call.context.tenant)),
        _ => return None,
    })
}

fn operation(call: &OperationCall, name: &str) -> Option<CtxAttribute> {
    match name {
        "retry" => Some(CtxAttribute::Function(Function::Retry)),
        "name" | "retry_number" | "max_retries" | "relationship" => {
            let value = call
                .context
                .fields
                .get("operation")
                .and_then(|operation| operation.get(name));
            Some(CtxAttribute::Value(value.cloned().unwrap_or(Value::Null)))
        }
        _ => None,
    }
}

fn plugin(call: &OperationCall, name: &str) -> Option<CtxAttribute> {
    match name {
        "workdir" => Some(CtxAttribute::Query(ManagerQuery::PluginWorkdir)),
        "name" | "package_name" | "package_version" | "source" | "properties" | "tenant_name" | "visibility"
        | "prefix" => {
            let value = call.context.fields.get("plugin").and_then(|plugin| plugin.get(name));
            Some(CtxAttribute::Value(value.cloned().unwrap_or(Value::Null)))
        }
        _ => None,
    }
}

fn logger(name: &str) -> Option<CtxAttribute> {
    let level = match name {
        "debug" => "debug",
        "info" => "info",
        "warn" | "warning" => "warning",
        "error" | "exception" => "error",
        "critical" | "fatal" => "critical",
        _ => return None,
    };
    Some(CtxAttribute::Function(Function::Log(level)))
}

fn end(call: &OperationCall, which: EndOfRelationship) -> Result<&NodeWithInstance, CtxError> {
    let missing = || CtxError::runtime("there is no such node instance");
    call.subject.end(which).ok_or_else(missing)
}

fn node(end: &NodeWithInstance, name: &str) -> Option<Value> {
    let node = &end.node;
    Some(match name {
        "id" | "name" => json!(node.id),
        "type" => json!(node.type_name),
        "type_hierarchy" => json!(node.type_hierarchy),
        "properties" => Value::Object(node.properties.clone()),
        "number_of_instances" => json!(node.number_of_instances),
        _ => return None,
    })
}

fn instance(call: &OperationCall, which: EndOfRelationship, name: &str) -> Result<Option<CtxAttribute>, CtxError> {
    let instance = &end(call, which)?.instance;
    Ok(Some(match name {
        "runtime_properties" => CtxAttribute::RuntimeProperties(which),
        "relationships" => CtxAttribute::Query(ManagerQuery::Relationships(which)),
        "node" => CtxAttribute::Node(which),
        "update" => CtxAttribute::Function(Function::Update(which)),
        "refresh" => CtxAttribute::Function(Function::Refresh(which)),
        "host_ip" => CtxAttribute::Value(host_ip(instance)?),
        "id" => CtxAttribute::Value(json!(instance.id)),
        "index" => CtxAttribute::Value(json!(instance.index)),
        "scaling_groups" => CtxAttribute::Value(scaling_groups(instance)),
        "system_properties" => CtxAttribute::Value(Value::Object(instance.system_properties.clone())),
        "drift" => CtxAttribute::Value(drift(instance)),
        _ => return Ok(None),
    }))
}

/// Returns all known fields of the other end of a relationship.
pub(crate) fn related_to_json(end: &NodeWithInstance) -> Value {
    let NodeView { id, .. } = &end.node;
    let names = ["type", "type_hierarchy", "properties", "number_of_instances"];
    let mut node_fields: Map<String, Value> = names
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), node(end, name)?)))
        .collect();
    node_fields.insert("id".into(), json!(id));
    node_fields.insert("name".into(), json!(id));
    let instance = &end.instance;
    json!({
        "node": node_fields,
        "instance": {
            "id": instance.id, "index": instance.index, "host_ip": instance.host_ip,
            "runtime_properties": instance.runtime_properties, "scaling_groups": scaling_groups(instance),
        },
    })
}

/// Returns the names of the instance's scaling groups by ID.
fn scaling_groups(instance: &InstanceView) -> Value {
    let groups = instance.scaling_groups.iter();
    let named = groups.filter_map(|group| Some((group["id"].as_str()?.to_owned(), group["name"].clone())));
    Value::Object(named.collect())
}

/// Returns the configuration drift that the last check found.
fn drift(instance: &InstanceView) -> Value {
    let found = instance.system_properties.get("configuration_drift");
    match found {
        Some(found) if found["ok"] == true => found["result"].clone(),
        _ => Value::Null,
    }
}

/// Returns the host's IP address. A missing address is an error, because a script that continued with an empty address
/// could do damage.
fn host_ip(instance: &InstanceView) -> Result<Value, CtxError> {
    let missing = || {
        let id = &instance.id;
        CtxError::non_recoverable(match &instance.host_id {
            Some(host) => {
                format!("node instance {id} has no host_ip: its host {host} has no property or runtime property ip")
            }
            None => format!("node instance {id} has no host_ip: it is not contained in a host"),
        })
    };
    instance.host_ip.as_ref().map(|ip| json!(ip)).ok_or_else(missing)
}

fn properties(which: EndOfRelationship, name: &str) -> Option<CtxAttribute> {
    Some(CtxAttribute::Function(match name {
        "get" => Function::PropertiesGet(which),
        "pop" => Function::PropertiesPop(which),
        "update" => Function::PropertiesUpdate(which),
        "clear" => Function::PropertiesClear(which),
        _ => return None,
    }))
}
