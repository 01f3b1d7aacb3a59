//! Tests of how the `ctx` model handles requests.

use conclave_types::Credential;
use serde_json::{Map, Value, json};

use super::model::{MULTIPLE_OUTCOMES_MESSAGE, READ_ONLY_MESSAGE};
use super::*;
use crate::call::{
    EndOfRelationship, InstanceView, NodeView, NodeWithInstance, OperationCall, OperationContext, Subject,
};
use crate::services::Origin;

pub(super) fn end(id: &str) -> Box<NodeWithInstance> {
    let map = |value: Value| value.as_object().unwrap().clone();
    Box::new(NodeWithInstance {
        node: NodeView {
            id: id.into(),
            type_name: "t".into(),
            properties: map(json!({"port": 80, "deep": {"list": [1, 2]}})),
            ..NodeView::default()
        },
        instance: InstanceView {
            id: format!("{id}_1"),
            version: 3,
            host_ip: Some("10.0.0.1".into()),
            runtime_properties: map(json!({"a": {"b": 1}})),
            system_properties: map(json!({"configuration_drift": {"ok": true, "result": {"size": 3}}})),
            scaling_groups: vec![json!({"id": "g_1", "name": "g"})],
            ..InstanceView::default()
        },
    })
}

pub(super) fn call(subject: Subject) -> OperationCall {
    let context = json!({
        "task_name": "script_runner.tasks.run", "execution_id": "e1", "deployment_id": "d1",
        "tenant": {"name": "t1"}, "operation": {"name": "x.create", "retry_number": 2, "max_retries": 60},
    });
    let context = OperationContext::parse(&context).unwrap();
    OperationCall {
        context,
        inputs: Map::new(),
        subject,
        plugin: crate::PluginSpec {
            name: "script".into(),
            ..crate::PluginSpec::default()
        },
        token: Credential::default(),
    }
}

fn result(value: Value) -> Step {
    Step::Respond(CtxResponse::Result(value))
}

fn model(subject: Subject) -> CtxModel {
    CtxModel::new(call(subject))
}

fn on_node() -> CtxModel {
    model(Subject::NodeInstance(end("web")))
}

fn request(model: &mut CtxModel, arguments: Value) -> Step {
    model.handle(arguments.as_array().unwrap())
}

fn message(step: Step) -> String {
    match step {
        Step::Respond(CtxResponse::Error { message, .. }) => message,
        other => panic!("not an error: {other:?}"),
    }
}

#[test]
fn reads_existing_attributes() {
    let mut ctx = on_node();
    for (arguments, value) in [
        (json!(["node", "properties", "port"]), json!(80)),
        (json!(["node", "properties", "deep.list[1]"]), json!(2)),
        (
            json!(["node", "properties"]),
            json!({"port": 80, "deep": {"list": [1, 2]}}),
        ),
        (json!(["node", "id"]), json!("web")),
        (json!(["instance", "id"]), json!("web_1")),
        (json!(["instance", "host_ip"]), json!("10.0.0.1")),
        (json!(["instance", "host-ip"]), json!("10.0.0.1")),
        (json!(["instance", "runtime-properties", "a.b"]), json!(1)),
        (json!(["instance", "runtime_properties", "get", "x", 5]), json!(5)),
        (json!(["execution-id"]), json!("e1")),
        (json!(["deployment", "id"]), json!("d1")),
        (json!(["tenant-name"]), json!("t1")),
        (json!(["operation", "retry-number"]), json!(2)),
        (json!(["operation", "name"]), json!("x.create")),
        (json!(["type"]), json!("node-instance")),
        (json!(["node", "properties", "get", "port"]), json!(80)),
        (json!(["node", "properties", "get", "x", "none"]), json!("none")),
        (json!(["instance", "scaling-groups"]), json!({"g_1": "g"})),
        (json!(["instance", "drift"]), json!({"size": 3})),
        (json!(["plugin"]), json!("script")),
    ] {
        assert_eq!(request(&mut ctx, arguments.clone()), result(value), "{arguments}");
    }
    assert!(ctx.dirty().is_empty());
}

#[test]
fn invalid_attribute_access_returns_errors() {
    let mut ctx = on_node();
    assert_eq!(
        message(request(&mut ctx, json!(["nothing", "x"]))),
        "nothing cannot be processed in ['nothing', 'x']"
    );
    assert_eq!(
        message(request(&mut ctx, json!(["instance", "runtime-properties", "x"]))),
        "illegal path: x"
    );
    assert_eq!(
        message(request(&mut ctx, json!(["node", "properties", "port", 81]))),
        READ_ONLY_MESSAGE
    );
    assert!(message(request(&mut ctx, json!(["source", "node"]))).contains("relationship-instance context"));
    let mut without_host = end("web");
    without_host.instance.host_ip = None;
    assert_eq!(
        message(request(
            &mut model(Subject::NodeInstance(without_host)),
            json!(["instance", "host-ip"])
        )),
        "node instance web_1 has no host_ip: it is not contained in a host"
    );
    assert!(message(request(&mut ctx, json!([]))).contains("no JSON form"));
    assert!(message(request(&mut ctx, json!(["node", "id", "x"]))).contains("cannot be processed"));
}

#[test]
fn runtime_properties_are_dirty_until_written() {
    let mut ctx = on_node();
    request(&mut ctx, json!(["instance", "runtime-properties", "new.key", "v"]));
    let Step::Effect(Effect::Write(dirty)) = request(&mut ctx, json!(["instance", "update"])) else {
        panic!()
    };
    assert_eq!((dirty.instance_id.as_str(), dirty.version), ("web_1", 3));
    assert_eq!(
        Value::Object(dirty.runtime_properties.clone()),
        json!({"a": {"b": 1}, "new": {"key": "v"}})
    );
    ctx.mark_written(dirty, 4);
    assert!(ctx.dirty().is_empty());
    request(&mut ctx, json!(["instance", "runtime-properties", "pop", "a"]));
    assert_eq!(ctx.dirty()[0].version, 4);
    assert!(message(request(&mut ctx, json!(["instance", "refresh"]))).contains("dirty"));
}

#[test]
fn a_change_that_was_undone_is_not_written() {
    let mut ctx = on_node();
    request(&mut ctx, json!(["instance", "runtime-properties", "a.b", 2]));
    request(&mut ctx, json!(["instance", "runtime-properties", "a.b", 1]));
    assert!(ctx.dirty().is_empty());
    assert_eq!(request(&mut ctx, json!(["instance", "update"])), result(Value::Null));
}

#[test]
fn both_ends_of_a_relationship_can_be_changed() {
    let mut ctx = model(Subject::Relationship {
        source: end("app"),
        target: end("db"),
    });
    assert_eq!(
        request(&mut ctx, json!(["target", "node", "name"])),
        result(json!("db"))
    );
    request(&mut ctx, json!(["source", "instance", "runtime-properties", "x", 1]));
    request(&mut ctx, json!(["target", "instance", "runtime-properties", "y", 2]));
    let ids: Vec<_> = ctx.dirty().into_iter().map(|dirty| dirty.instance_id).collect();
    assert_eq!(ids, ["app_1", "db_1"]);
    assert!(message(request(&mut ctx, json!(["instance", "id"]))).contains("node-instance context"));
}

#[test]
fn outcome_can_be_declared_only_once() {
    let mut ctx = on_node();
    request(&mut ctx, json!(["returns", {"a": 1}]));
    assert_eq!(ctx.declared(), DeclaredOutcome::Returned(json!({"a": 1})));
    assert_eq!(
        message(request(&mut ctx, json!(["abort-operation", "no"]))),
        MULTIPLE_OUTCOMES_MESSAGE
    );
    assert_eq!(ctx.declared(), DeclaredOutcome::Conflicting);
}

#[test]
fn abort_and_retry_stop_the_script() {
    let mut ctx = on_node();
    assert_eq!(
        request(&mut ctx, json!(["abort-operation", "no way"])),
        Step::Respond(CtxResponse::Stop {
            message: "no way".into()
        })
    );
    assert_eq!(ctx.declared(), DeclaredOutcome::Aborted("no way".into()));
    let mut ctx = on_node();
    request(&mut ctx, json!(["retry-operation", "wait", {"retry_after": 3}]));
    assert_eq!(
        ctx.declared(),
        DeclaredOutcome::Retry {
            message: "wait".into(),
            retry_after: Some(3.0)
        }
    );
    let mut ctx = on_node();
    assert_eq!(
        request(&mut ctx, json!(["operation", "retry", "wait", "9"])),
        result(Value::Null)
    );
    assert_eq!(
        ctx.declared(),
        DeclaredOutcome::Retry {
            message: "wait".into(),
            retry_after: Some(9.0)
        }
    );
}

#[test]
fn requests_that_need_io_return_effects() {
    let mut ctx = on_node();
    assert_eq!(
        request(&mut ctx, json!(["logger", "info", "%s done", "half"])),
        Step::Effect(Effect::Log {
            level: "info",
            text: "half done".into()
        })
    );
    assert_eq!(
        request(&mut ctx, json!(["logger", "warn", "100% done"])),
        Step::Effect(Effect::Log {
            level: "warning",
            text: "100% done".into()
        })
    );
    let path = || "a/b.txt".to_owned();
    let template = Some(Map::new());
    for (arguments, effect) in [
        (
            json!(["download-resource", "a/b.txt"]),
            Effect::DownloadResource {
                path: path(),
                target: None,
                template: None,
            },
        ),
        (
            json!(["download-resource-and-render", "a/b.txt", "/tmp/x", {"template_variables": {}}]),
            Effect::DownloadResource {
                path: path(),
                target: Some("/tmp/x".into()),
                template: template.clone(),
            },
        ),
        (
            json!(["get-resource", "a/b.txt"]),
            Effect::GetResource {
                path: path(),
                origin: Origin::Nearest,
                template: None,
            },
        ),
        (
            json!(["get-resource-and-render", "a/b.txt"]),
            Effect::GetResource {
                path: path(),
                origin: Origin::Nearest,
                template,
            },
        ),
        (
            json!(["get-execution"]),
            Effect::Query {
                query: ManagerQuery::Execution(None),
                rest: Vec::new(),
            },
        ),
        (
            json!(["provider-context", "cloudify"]),
            Effect::Query {
                query: ManagerQuery::ProviderContext,
                rest: vec![json!("cloudify")],
            },
        ),
        (json!(["instance", "refresh"]), Effect::Refresh(EndOfRelationship::Own)),
    ] {
        assert_eq!(
            request(&mut ctx, arguments.clone()),
            Step::Effect(effect),
            "{arguments}"
        );
    }
}

#[test]
fn arguments_are_validated_like_in_cloudify() {
    let mut ctx = on_node();
    for (arguments, part) in [
        (
            json!(["get-resource"]),
            "missing 1 required positional argument: 'resource_path'",
        ),
        (
            json!(["get-resource", "a", "b"]),
            "takes 1 arguments at most but 2 were given",
        ),
        (
            json!(["get-resource-and-render", "a", {"who": "you"}]),
            "unexpected keyword argument 'who'; the names are: resource_path, template_variables",
        ),
        (
            json!(["get-resource", "a", {"resource_path": "b"}]),
            "multiple values for argument 'resource_path'",
        ),
        (
            json!(["get-resource-and-render", "a", {"template_variables": {"ctx": 1}}]),
            "a key named ctx",
        ),
    ] {
        let message = message(request(&mut ctx, arguments.clone()));
        assert!(message.contains(part), "{arguments}: {message}");
    }
}

#[test]
fn refresh_replaces_instance_with_stored_state() {
    let mut ctx = on_node();
    request(&mut ctx, json!(["instance", "runtime-properties", "a", 5]));
    let mut current = end("web");
    current.instance.version = 9;
    current.instance.runtime_properties.insert("new".into(), json!(1));
    ctx.apply_refresh(EndOfRelationship::Own, *current);
    assert!(ctx.dirty().is_empty());
    request(&mut ctx, json!(["instance", "runtime-properties", "new", 2]));
    assert_eq!(ctx.dirty()[0].version, 9);
}

#[test]
fn a_script_sees_the_changes_of_others_after_a_merged_write() {
    let mut ctx = on_node();
    request(&mut ctx, json!(["instance", "runtime-properties", "a.mine", 2]));
    let mut current = end("web").instance;
    current.version = 9;
    current.runtime_properties["a"]["theirs"] = json!(3);
    let outdated = ctx.dirty().remove(0);
    let merged = ctx.rebase(&outdated, current).unwrap();
    assert_eq!(merged.version, 9);
    ctx.mark_written(merged, 10);
    assert!(ctx.dirty().is_empty());
    let seen = request(&mut ctx, json!(["instance", "runtime-properties", "a"]));
    assert_eq!(seen, result(json!({"b": 1, "mine": 2, "theirs": 3})));
}

#[test]
fn runtime_properties_cannot_grow_without_a_limit() {
    let mut model = on_node();
    let large = "x".repeat(30 << 20);
    let mut set = |key: &str, value: &str| request(&mut model, json!(["instance", "runtime_properties", key, value]));
    for key in ["k1", "k1", "k1", "k1", "k1", "k2", "k3", "k4"] {
        assert_eq!(set(key, &large), result(Value::Null), "{key}");
    }
    assert!(message(set("k5", &large)).contains("more than 128 MiB"));
    assert!(message(set(&"n.".repeat(100_000), "deep")).contains("100 levels"));
    assert_eq!(set("k4", "small"), result(Value::Null));
    assert_eq!(set("k5", &large), result(Value::Null));
    assert_eq!(
        set("k5", &large),
        result(Value::Null),
        "the replaced value does not count"
    );
    let update = json!(["instance", "runtime_properties", "update", {"k6": large}]);
    assert!(message(request(&mut model, update)).contains("more than 128 MiB"));
}
