//! The shape of the `ctx` object: which word leads where.

use serde_json::{Map, Value, json};

use super::arguments::Failure;
use super::question::Question;
use crate::call::{End, EndOfRelationship, InstanceView, NodeView, OperationCall, Subject};

/// A point in the `ctx` object.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Place {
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
    /// `.instance.runtime_properties`, the one thing that may be changed.
    RuntimeProperties(EndOfRelationship),
    /// A value; mappings can be read by path.
    Value(Value),
    /// A value that has to be asked for.
    Outside(Question),
    /// Something to call with the remaining words.
    Function(Function),
}

/// What can be called.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Function {
    Returns,
    AbortOperation,
    RetryOperation,
    /// `ctx.operation.retry`: unlike [`Function::RetryOperation`] it does not end the `ctx` command with an error.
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
    /// The names of its parameters, in their order.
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

/// Context fields that are read as they are.
const FIELDS: [&str; 17] = [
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

impl Place {
    /// Where `word` leads from here; `None` if there is nothing of that name.
    pub(crate) fn attribute(&self, call: &OperationCall, word: &str) -> Result<Option<Self>, Failure> {
        let name = word.replace('-', "_");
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
            Self::Outside(Question::Capabilities) => {
                Ok((name == "get_all").then_some(Self::Function(Function::GetCapabilities)))
            }
            Self::Value(_) | Self::Outside(_) | Self::Function(_) => Ok(None),
        }
    }

    fn field(call: &OperationCall, name: &str) -> Self {
        Self::Value(call.context.fields.get(name).cloned().unwrap_or(Value::Null))
    }
}

fn root(call: &OperationCall, name: &str) -> Result<Option<Place>, Failure> {
    if FIELDS.contains(&name) {
        return Ok(Some(Place::field(call, name)));
    }
    Ok(Some(match name {
        "node" | "instance" => match call.subject {
            Subject::NodeInstance(_) if name == "node" => Place::Node(EndOfRelationship::Own),
            Subject::NodeInstance(_) => Place::Instance(EndOfRelationship::Own),
            _ => return Err(not_here("ctx.node/ctx.instance", "node-instance", call)),
        },
        "source" | "target" => match call.subject {
            Subject::Relationship { .. } if name == "source" => Place::End(EndOfRelationship::Source),
            Subject::Relationship { .. } => Place::End(EndOfRelationship::Target),
            _ => return Err(not_here("ctx.source/ctx.target", "relationship-instance", call)),
        },
        "type" => Place::Value(json!(subject_type(call))),
        "task_type" => Place::field(call, "type"),
        "tenant_name" => Place::Value(json!(call.context.tenant)),
        "local" => Place::Value(json!(false)),
        "resume" => Place::Value(json!(call.context.fields.get("resume") == Some(&json!(true)))),
        "tenant" => Place::Outside(Question::Tenant),
        "provider_context" => Place::Outside(Question::ProviderContext),
        "bootstrap_context" => Place::Outside(Question::BootstrapContext),
        "capabilities" => match call.subject {
            Subject::Deployment => return Err(not_here("capabilities", "node-instance/relationship-instance", call)),
            _ => Place::Outside(Question::Capabilities),
        },
        "deployment" => Place::Deployment,
        "blueprint" => Place::Blueprint,
        "operation" => Place::Operation,
        "plugin" => Place::Plugin,
        "logger" => Place::Logger,
        _ => return Ok(function(name).map(Place::Function)),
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

fn not_here(what: &str, wanted: &str, call: &OperationCall) -> Failure {
    let used = subject_type(call);
    Failure::non_recoverable(format!(
        "{what} can only be used in a {wanted} context but used in a {used} context."
    ))
}

fn deployment(call: &OperationCall, name: &str) -> Option<Place> {
    Some(match name {
        "id" => Place::field(call, "deployment_id"),
        "display_name" => Place::field(call, "deployment_display_name"),
        "creator" => Place::field(call, "deployment_creator"),
        "resource_tags" => Place::field(call, "deployment_resource_tags"),
        "runtime_only_evaluation" => Place::field(call, "runtime_only_evaluation"),
        "tenant_name" => Place::Value(json!(call.context.tenant)),
        _ => return None,
    })
}

fn operation(call: &OperationCall, name: &str) -> Option<Place> {
    match name {
        "retry" => Some(Place::Function(Function::Retry)),
        "name" | "retry_number" | "max_retries" | "relationship" => {
            let value = call
                .context
                .fields
                .get("operation")
                .and_then(|operation| operation.get(name));
            Some(Place::Value(value.cloned().unwrap_or(Value::Null)))
        }
        _ => None,
    }
}

fn plugin(call: &OperationCall, name: &str) -> Option<Place> {
    match name {
        "workdir" => Some(Place::Outside(Question::PluginFolder)),
        "name" | "package_name" | "package_version" | "source" | "properties" | "tenant_name" | "visibility"
        | "prefix" => {
            let value = call.context.fields.get("plugin").and_then(|plugin| plugin.get(name));
            Some(Place::Value(value.cloned().unwrap_or(Value::Null)))
        }
        _ => None,
    }
}

fn logger(name: &str) -> Option<Place> {
    let level = match name {
        "debug" => "debug",
        "info" => "info",
        "warn" | "warning" => "warning",
        "error" | "exception" => "error",
        "critical" | "fatal" => "critical",
        _ => return None,
    };
    Some(Place::Function(Function::Log(level)))
}

fn end(call: &OperationCall, which: EndOfRelationship) -> Result<&End, Failure> {
    let missing = || Failure::runtime("there is no such node instance");
    call.subject.end(which).ok_or_else(missing)
}

fn node(end: &End, name: &str) -> Option<Value> {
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

fn instance(call: &OperationCall, which: EndOfRelationship, name: &str) -> Result<Option<Place>, Failure> {
    let instance = &end(call, which)?.instance;
    Ok(Some(match name {
        "runtime_properties" => Place::RuntimeProperties(which),
        "relationships" => Place::Outside(Question::Relationships(which)),
        "node" => Place::Node(which),
        "update" => Place::Function(Function::Update(which)),
        "refresh" => Place::Function(Function::Refresh(which)),
        "host_ip" => Place::Value(host_ip(instance)?),
        "id" => Place::Value(json!(instance.id)),
        "index" => Place::Value(json!(instance.index)),
        "scaling_groups" => Place::Value(scaling_groups(instance)),
        "system_properties" => Place::Value(Value::Object(instance.system_properties.clone())),
        "drift" => Place::Value(drift(instance)),
        _ => return Ok(None),
    }))
}

/// The other end of a relationship: all that is known of it.
pub(crate) fn related(end: &End) -> Value {
    let NodeView { id, .. } = &end.node;
    let names = ["type", "type_hierarchy", "properties", "number_of_instances"];
    let mut about: Map<String, Value> = names
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), node(end, name)?)))
        .collect();
    about.insert("id".into(), json!(id));
    about.insert("name".into(), json!(id));
    let instance = &end.instance;
    json!({
        "node": about,
        "instance": {
            "id": instance.id, "index": instance.index, "host_ip": instance.host_ip,
            "runtime_properties": instance.runtime_properties, "scaling_groups": scaling_groups(instance),
        },
    })
}

/// Names by id.
fn scaling_groups(instance: &InstanceView) -> Value {
    let groups = instance.scaling_groups.iter();
    let named = groups.filter_map(|group| Some((group["id"].as_str()?.to_owned(), group["name"].clone())));
    Value::Object(named.collect())
}

/// What the last check found that differs from the blueprint.
fn drift(instance: &InstanceView) -> Value {
    let found = instance.system_properties.get("configuration_drift");
    match found {
        Some(found) if found["ok"] == true => found["result"].clone(),
        _ => Value::Null,
    }
}

/// A script that went on with an empty address would do harm with it.
fn host_ip(instance: &InstanceView) -> Result<Value, Failure> {
    let missing = || {
        let id = &instance.id;
        Failure::non_recoverable(match &instance.host_id {
            Some(host) => {
                format!("node instance {id} has no host_ip: its host {host} has no property or runtime property ip")
            }
            None => format!("node instance {id} has no host_ip: it is not contained in a host"),
        })
    };
    instance.host_ip.as_ref().map(|ip| json!(ip)).ok_or_else(missing)
}

fn properties(which: EndOfRelationship, name: &str) -> Option<Place> {
    Some(Place::Function(match name {
        "get" => Function::PropertiesGet(which),
        "pop" => Function::PropertiesPop(which),
        "update" => Function::PropertiesUpdate(which),
        "clear" => Function::PropertiesClear(which),
        _ => return None,
    }))
}
