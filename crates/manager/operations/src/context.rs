//! Builds the Cloudify context that is passed to an operation (docs/development/operation-protocol.md#the-context).
//! Does no I/O.

use conclave_net::ApiAccess;
use serde_json::{Map, Value, json};

use crate::call::{EndOfRelationship, NodeWithInstance, OperationCall, Subject};

/// The queue and worker name for operations that run on a manager.
const MANAGEMENT_QUEUE: &str = "cloudify.management";

/// Returns the content of `input.json`.
pub(crate) fn input(call: &OperationCall, installed: &Map<String, Value>, api: &ApiAccess, is_workflow: bool) -> Value {
    let mut context = fields(call, installed, &api.hosts(), api.port);
    if is_workflow {
        context.insert("type".into(), "workflow".into());
    }
    json!({"cloudify_context": context, "args": [], "kwargs": call.inputs})
}

/// Returns the context fields. `installed` is the metadata of the installed plugin.
pub(crate) fn fields(
    call: &OperationCall,
    installed: &Map<String, Value>,
    hosts: &[String],
    port: u16,
) -> Map<String, Value> {
    let mut fields = call.context.fields.clone();
    for (name, central) in [
        ("task_queue", MANAGEMENT_QUEUE),
        ("task_target", MANAGEMENT_QUEUE),
        ("executor", "central_deployment_agent"),
    ] {
        fields.entry(name).or_insert(central.into());
    }
    let own = json!({
        "__cloudify_context": "0.3",
        "type": "operation",
        "local": false,
        "plugin": plugin(call, installed),
        "execution_token": call.token,
        "rest_token": call.token,
        "rest_host": hosts,
        "rest_port": port,
        // The intrinsic functions have already been evaluated.
        "has_intrinsic_functions": false,
    });
    fields.extend(own.as_object().cloned().unwrap_or_default());
    match &call.subject {
        Subject::Deployment => {
            fields.shift_remove("node_id");
            fields.shift_remove("node_name");
        }
        Subject::NodeInstance(end) => fields.extend(instance_fields(end)),
        Subject::Relationship { source, target } => {
            // The operation belongs to the end that the context names. The other end becomes `related`.
            let of_target = call.own_end() == Some(EndOfRelationship::Target);
            let (own, other) = if of_target { (target, source) } else { (source, target) };
            fields.extend(instance_fields(own));
            let mut related = instance_fields(other);
            related.insert("is_target".into(), json!(!of_target));
            fields.insert("related".into(), Value::Object(related));
            if let Some(operation) = fields.get_mut("operation").and_then(Value::as_object_mut) {
                let end = if of_target { "target" } else { "source" };
                operation.insert("relationship".into(), end.into());
            }
        }
    }
    fields
}

fn instance_fields(end: &NodeWithInstance) -> Map<String, Value> {
    let fields = json!({"node_id": end.instance.id, "node_name": end.node.id, "host_id": end.instance.host_id});
    fields.as_object().cloned().unwrap_or_default()
}

/// Returns the plugin as the blueprint declares it, merged with the metadata of the installed plugin.
fn plugin(call: &OperationCall, installed: &Map<String, Value>) -> Map<String, Value> {
    let mut plugin = call.plugin.describe();
    let declared = call.context.fields.get("plugin").and_then(Value::as_object);
    plugin.extend(declared.cloned().unwrap_or_default());
    plugin.extend(installed.clone());
    plugin
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{InstanceView, NodeView, OperationContext, PluginSpec};

    fn end(node: &str) -> Box<NodeWithInstance> {
        Box::new(NodeWithInstance {
            node: NodeView {
                id: node.into(),
                ..NodeView::default()
            },
            instance: InstanceView {
                id: format!("{node}_1"),
                ..InstanceView::default()
            },
        })
    }

    fn fields(node_id: &str, subject: Subject) -> Map<String, Value> {
        let context = json!({
            "task_name": "p.f", "node_id": node_id, "operation": {"name": "i.o"},
            "plugin": {"properties": {"region": {"value": "eu"}}},
        });
        let call = OperationCall {
            context: OperationContext::parse(&context).unwrap(),
            inputs: Map::new(),
            subject,
            plugin: PluginSpec {
                name: "aws".into(),
                ..PluginSpec::default()
            },
            token: "secret".into(),
        };
        let installed = json!({"package_version": "1.2"}).as_object().unwrap().clone();
        super::fields(&call, &installed, &["127.0.0.1".into()], 53333)
    }

    #[test]
    fn context_includes_node_instance_and_plugin() {
        let fields = fields("a_1", Subject::NodeInstance(end("a")));
        assert_eq!((&fields["node_id"], &fields["node_name"]), (&json!("a_1"), &json!("a")));
        assert_eq!(fields["plugin"]["name"], "aws");
        assert_eq!(fields["plugin"]["package_version"], "1.2");
        assert_eq!(fields["plugin"]["properties"]["region"]["value"], "eu");
        assert_eq!(fields["execution_token"], "secret");
        assert!(!fields.contains_key("related"));
    }

    #[test]
    fn relationship_context_lists_other_end_as_related() {
        let between = || Subject::Relationship {
            source: end("a"),
            target: end("b"),
        };
        let of_source = fields("a_1", between());
        assert_eq!(of_source["related"]["node_id"], "b_1");
        assert_eq!(of_source["related"]["is_target"], true);
        assert_eq!(of_source["operation"]["relationship"], "source");
        let of_target = fields("b_1", between());
        assert_eq!(of_target["node_id"], "b_1");
        assert_eq!(of_target["related"]["node_id"], "a_1");
        assert_eq!(of_target["related"]["is_target"], false);
        assert_eq!(of_target["operation"]["relationship"], "target");
    }

    #[test]
    fn deployment_context_has_no_node_id() {
        assert!(!fields("a_1", Subject::Deployment).contains_key("node_id"));
    }
}
