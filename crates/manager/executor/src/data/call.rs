//! Builds an operation's call from its task: the inputs, nodes and instances.

use conclave_blueprint::functions::{EvaluationContext, contains_calls, evaluate, evaluate_payload};
use conclave_blueprint::{BlueprintError, Value as PlanValue};
use conclave_operations::{
    InstanceView, NodeView, NodeWithInstance, OperationCall, OperationContext, PluginSpec, Subject,
};
use conclave_store::{ClaimedExecution, InstanceRow};
use conclave_types::OperationId;
use conclave_workflow::OperationTask;
use serde_json::{Map, Value, json};

use super::cache::{EvaluationCache, Node};

const COMPOSITION_OPERATIONS: &str = "cloudify_types.";
const COMPONENT_OPERATIONS: &str = "cloudify_types.component";

/// Returns the IDs of the instances that an operation works on.
pub(super) fn instances(task: &OperationTask) -> Vec<String> {
    match &task.relationship {
        None if task.instance.is_empty() => Vec::new(),
        None => vec![task.instance.clone()],
        Some(ends) => vec![ends.source.clone(), ends.target.clone()],
    }
}

/// Builds the call that is passed to an operation.
pub(super) fn call(
    cache: &EvaluationCache<'_>,
    id: OperationId,
    task: &OperationTask,
    claim: &ClaimedExecution,
    token: &str,
) -> Result<OperationCall, BlueprintError> {
    let (subject, context) = match &task.relationship {
        None if task.instance.is_empty() => (Subject::Deployment, EvaluationContext::default()),
        None => {
            let instance = instance_with_node(cache, &task.instance)?;
            let context = EvaluationContext {
                self_id: Some(task.instance.clone()),
                self_node: Some(instance.node.id.clone()),
                ..EvaluationContext::default()
            };
            (Subject::NodeInstance(Box::new(instance)), context)
        }
        Some(ends) => {
            let source = instance_with_node(cache, &ends.source)?;
            let target = instance_with_node(cache, &ends.target)?;
            let context = EvaluationContext {
                source_id: Some(ends.source.clone()),
                target_id: Some(ends.target.clone()),
                source_node: Some(source.node.id.clone()),
                target_node: Some(target.node.id.clone()),
                ..EvaluationContext::default()
            };
            let source = Box::new(source);
            let target = Box::new(target);
            (Subject::Relationship { source, target }, context)
        }
    };
    let installed = task.installed_values.as_deref();
    let inputs = if let Some(previous) = installed.and_then(|installed| installed.inputs_of(task)) {
        let mut inputs = object(task.inputs.clone());
        inputs.extend(previous.clone());
        evaluated(&Value::Object(inputs), &context, cache)?
    } else if task.has_functions {
        evaluated(&task.inputs, &context, cache)?
    } else {
        task.inputs.clone()
    };
    let facts = cache.facts;
    let declared = declared_plugin(cache.node_row(&task.node).ok(), &task.plugin);
    let plugin = plugin(&declared, task, claim);
    let mut described = plugin.describe();
    let properties = evaluated(&declared["properties"], &context, cache)?;
    described.insert("properties".into(), properties);
    let mut fields = json!({
        "task_id": id.to_string(), "task_name": task.function, "execution_id": claim.id.to_string(),
        "workflow_id": claim.workflow, "deployment_id": claim.deployment,
        // Parameters that contain a secret are stored with their functions unevaluated.
        "workflow_parameters": evaluated(&claim.parameters, &EvaluationContext::default(), cache)?,
        "blueprint_id": claim.blueprint, "tenant": {"name": claim.tenant}, "node_id": task.instance,
        "node_name": task.node, "execution_creator_username": claim.creator,
        "operation": {"name": task.operation, "retry_number": task.retry_number, "max_retries": task.max_retries},
        "timeout": task.timeout, "timeout_recoverable": task.timeout_recoverable, "plugin": described,
        "deployment_display_name": facts.display_name, "deployment_creator": facts.owner,
        "deployment_resource_tags": evaluated(&facts.resource_tags, &EvaluationContext::default(), cache)?,
        "runtime_only_evaluation": facts.runtime_only_evaluation,
    });
    // The worker and the agents do not follow the cluster settings.
    let insecure_hosts = conclave_net::insecure_hosts();
    if !insecure_hosts.is_empty() {
        fields["insecure_hosts"] = json!(insecure_hosts);
    }
    if task.function.starts_with(COMPONENT_OPERATIONS) {
        fields["resource_config_for_child"] = with_references("resource_config", task, &context, cache)?;
    }
    if task.function.starts_with(COMPOSITION_OPERATIONS) {
        fields["secret_references"] = with_references("secrets", task, &context, cache)?;
    }
    Ok(OperationCall {
        context: OperationContext {
            task_id: Some(id.to_string()),
            task_name: task.function.clone(),
            execution_id: Some(claim.id.to_string()),
            deployment_id: Some(claim.deployment.to_string()),
            deployment_number: Some(claim.deployment_row_id),
            blueprint_id: Some(claim.blueprint.to_string()),
            blueprint_tenant: Some(facts.blueprint.tenant.to_string()),
            former_blueprints: Vec::new(),
            tenant: Some(claim.tenant.to_string()),
            operation_name: Some(task.operation.clone()),
            timeout: task.timeout,
            timeout_recoverable: task.timeout_recoverable,
            execution_env: Vec::new(),
            fields: object(fields),
        },
        inputs: object(inputs),
        subject,
        plugin,
        token: token.into(),
    })
}

/// Returns the runtime properties of a composition node's instance, if its settings may contain an attribute.
pub(super) fn properties_for_protection(cache: &EvaluationCache<'_>, task: &OperationTask) -> Option<Value> {
    if !task.function.starts_with(COMPOSITION_OPERATIONS) || task.relationship.is_some() {
        return None;
    }
    let stored = &cache.row(&task.instance).ok()?.runtime_properties;
    let has_stored_setting = ["resource_config", "secrets"]
        .iter()
        .any(|name| stored.get(name).is_some());
    let has_read_attribute = !cache.attributes_read().is_empty() || !cache.capabilities.is_empty();
    (has_stored_setting || has_read_attribute).then(|| stored.clone())
}

/// Returns an input and a property of this name, with references in place of private and hidden secrets.
fn with_references(
    name: &str,
    task: &OperationTask,
    context: &EvaluationContext,
    cache: &EvaluationCache<'_>,
) -> Result<Value, BlueprintError> {
    let properties = &cache.node_row(&task.node)?.row.properties;
    let evaluate = |values: &Value| cache.keeping_references(|| evaluated(&values[name], context, cache));
    Ok(json!({"inputs": evaluate(&task.inputs)?, "properties": evaluate(properties)?}))
}

fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(object) => object,
        _ => Map::new(),
    }
}

fn list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

/// Evaluates the functions in a stored value.
fn evaluated(value: &Value, context: &EvaluationContext, cache: &EvaluationCache<'_>) -> Result<Value, BlueprintError> {
    let parsed = PlanValue::from(value);
    if !contains_calls(&parsed) {
        return Ok(value.clone());
    }
    cache.collect_missing(&parsed, &|call| drop(evaluate(call, context, cache)));
    Ok(evaluate(&parsed, context, cache)?.to_json())
}

/// Returns a plugin's declaration in the node's plan, or null if there is none.
fn declared_plugin(node: Option<&Node>, name: &str) -> Value {
    let plugins = node.and_then(|node| node.row.plugins.as_array());
    let mut plugins = plugins.into_iter().flatten();
    plugins
        .find(|plugin| plugin["name"] == name)
        .cloned()
        .unwrap_or_default()
}

fn plugin(declared: &Value, task: &OperationTask, claim: &ClaimedExecution) -> PluginSpec {
    let field = |name: &str| declared[name].as_str().map(str::to_owned);
    PluginSpec {
        tenant: claim.tenant.to_string(),
        deployment: claim.deployment.to_string(),
        blueprint: claim.blueprint.to_string(),
        name: task.plugin.clone(),
        package_name: field("package_name"),
        package_version: field("package_version"),
        source: field("source"),
        install_arguments: field("install_arguments"),
        allowed_uploads: None,
    }
}

pub(super) fn instance_with_node(
    cache: &EvaluationCache<'_>,
    instance_id: &str,
) -> Result<NodeWithInstance, BlueprintError> {
    let row = cache.row(instance_id)?;
    let node = cache.node_row(&row.node_id)?;
    let hierarchy = node.row.type_hierarchy.as_array().into_iter().flatten();
    Ok(NodeWithInstance {
        node: NodeView {
            id: node.row.id.clone(),
            type_name: node.row.type_name.clone(),
            type_hierarchy: hierarchy.filter_map(Value::as_str).map(str::to_owned).collect(),
            properties: properties(cache, node, row)?,
            number_of_instances: u32::try_from(node.row.number_of_instances).unwrap_or(1),
        },
        instance: InstanceView {
            id: row.id.clone(),
            state: row.state.clone(),
            version: row.version,
            index: row.index,
            host_id: row.host_id.clone(),
            host_ip: host_ip(cache, row)?,
            runtime_properties: cache.evaluated_runtime_properties(&row.runtime_properties, &self_context(row))?,
            system_properties: object(row.system_properties.clone()),
            relationships: list(&row.relationships),
            scaling_groups: list(&row.scaling_groups),
        },
    })
}

/// Returns the context in which `SELF` refers to this instance.
fn self_context(row: &InstanceRow) -> EvaluationContext {
    EvaluationContext {
        self_id: Some(row.id.clone()),
        self_node: Some(row.node_id.clone()),
        ..EvaluationContext::default()
    }
}

/// Evaluates the properties of a node in the context that the inputs of this instance's operations get.
fn properties(
    cache: &EvaluationCache<'_>,
    node: &Node,
    row: &InstanceRow,
) -> Result<Map<String, Value>, BlueprintError> {
    if !node.has_functions {
        return Ok(object(node.row.properties.clone()));
    }
    let properties = PlanValue::from(node.stored.properties.clone());
    let context = self_context(row);
    cache.collect_missing(&properties, &|call| drop(evaluate(call, &context, cache)));
    let evaluated = evaluate_payload(&node.stored.properties, &context, cache).map_err(|mut error| {
        if let Some(property) = error.path.strip_prefix("payload") {
            error.path = format!("nodes.{}.properties{property}", node.row.id);
        }
        error
    })?;
    Ok(object(PlanValue::from(evaluated).to_json()))
}

/// Returns the address of the instance's host, if it has one. The `ip` runtime property that was stored when the host
/// started takes precedence over the node's property.
fn host_ip(cache: &EvaluationCache<'_>, row: &InstanceRow) -> Result<Option<String>, BlueprintError> {
    let Some(host) = &row.host_id else { return Ok(None) };
    let Ok(host) = cache.row(host) else { return Ok(None) };
    if let Some(ip) = host.runtime_properties["ip"].as_str().filter(|ip| !ip.is_empty()) {
        return Ok(Some(ip.to_owned()));
    }
    let node = cache.node_row(&host.node_id)?;
    let Some(ip) = node.stored.properties.get("ip") else {
        return Ok(None);
    };
    let ip = evaluate(ip, &self_context(host), cache)?;
    Ok(ip.as_str().filter(|ip| !ip.is_empty()).map(str::to_owned))
}
