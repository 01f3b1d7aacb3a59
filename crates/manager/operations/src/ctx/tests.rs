//! What requests of scripts lead to.

use serde_json::{Map, Value, json};

use super::model::{ILLEGAL, READ_ONLY};
use super::*;
use crate::call::{End, EndOfRelationship, InstanceView, NodeView, OperationCall, OperationContext, Subject};
use crate::services::Origin;

pub(super) fn end(id: &str) -> Box<End> {
    let map = |value: Value| value.as_object().unwrap().clone();
    Box::new(End {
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
        plugin: crate::PluginNeed {
            name: "script".into(),
            ..crate::PluginNeed::default()
        },
        token: String::new(),
    }
}

fn result(value: Value) -> Step {
    Step::Answer(Answer::Result(value))
}

fn model(subject: Subject) -> CtxModel {
    CtxModel::new(call(subject))
}

fn on_node() -> CtxModel {
    model(Subject::NodeInstance(end("web")))
}

fn ask(model: &mut CtxModel, arguments: Value) -> Step {
    model.handle(arguments.as_array().unwrap())
}

fn message(step: Step) -> String {
    match step {
        Step::Answer(Answer::Error { message, .. }) => message,
        other => panic!("not an error: {other:?}"),
    }
}

#[test]
fn reads_what_is_there() {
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
        assert_eq!(ask(&mut ctx, arguments.clone()), result(value), "{arguments}");
    }
    assert!(ctx.dirty().is_empty());
}

#[test]
fn says_what_is_not_there() {
    let mut ctx = on_node();
    assert_eq!(
        message(ask(&mut ctx, json!(["nothing", "x"]))),
        "nothing cannot be processed in ['nothing', 'x']"
    );
    assert_eq!(
        message(ask(&mut ctx, json!(["instance", "runtime-properties", "x"]))),
        "illegal path: x"
    );
    assert_eq!(
        message(ask(&mut ctx, json!(["node", "properties", "port", 81]))),
        READ_ONLY
    );
    assert!(message(ask(&mut ctx, json!(["source", "node"]))).contains("relationship-instance context"));
    let mut nowhere = end("web");
    nowhere.instance.host_ip = None;
    assert_eq!(
        message(ask(
            &mut model(Subject::NodeInstance(nowhere)),
            json!(["instance", "host-ip"])
        )),
        "node instance web_1 has no host_ip: it is not contained in a host"
    );
    assert!(message(ask(&mut ctx, json!([]))).contains("no JSON form"));
    assert!(message(ask(&mut ctx, json!(["node", "id", "x"]))).contains("cannot be processed"));
}

#[test]
fn runtime_properties_become_dirty_and_clean_again() {
    let mut ctx = on_node();
    ask(&mut ctx, json!(["instance", "runtime-properties", "new.key", "v"]));
    let Step::Effect(Effect::Write(dirty)) = ask(&mut ctx, json!(["instance", "update"])) else {
        panic!()
    };
    assert_eq!((dirty.instance_id.as_str(), dirty.version), ("web_1", 3));
    assert_eq!(
        Value::Object(dirty.runtime_properties.clone()),
        json!({"a": {"b": 1}, "new": {"key": "v"}})
    );
    ctx.written(dirty, 4);
    assert!(ctx.dirty().is_empty());
    ask(&mut ctx, json!(["instance", "runtime-properties", "pop", "a"]));
    assert_eq!(ctx.dirty()[0].version, 4);
    assert!(message(ask(&mut ctx, json!(["instance", "refresh"]))).contains("dirty"));
}

#[test]
fn a_change_that_was_undone_is_not_written() {
    let mut ctx = on_node();
    ask(&mut ctx, json!(["instance", "runtime-properties", "a.b", 2]));
    ask(&mut ctx, json!(["instance", "runtime-properties", "a.b", 1]));
    assert!(ctx.dirty().is_empty());
    assert_eq!(ask(&mut ctx, json!(["instance", "update"])), result(Value::Null));
}

#[test]
fn both_ends_of_a_relationship_can_be_changed() {
    let mut ctx = model(Subject::Relationship {
        source: end("app"),
        target: end("db"),
    });
    assert_eq!(ask(&mut ctx, json!(["target", "node", "name"])), result(json!("db")));
    ask(&mut ctx, json!(["source", "instance", "runtime-properties", "x", 1]));
    ask(&mut ctx, json!(["target", "instance", "runtime-properties", "y", 2]));
    let ids: Vec<_> = ctx.dirty().into_iter().map(|dirty| dirty.instance_id).collect();
    assert_eq!(ids, ["app_1", "db_1"]);
    assert!(message(ask(&mut ctx, json!(["instance", "id"]))).contains("node-instance context"));
}

#[test]
fn the_outcome_is_said_once() {
    let mut ctx = on_node();
    ask(&mut ctx, json!(["returns", {"a": 1}]));
    assert_eq!(ctx.verdict(), Verdict::Returned(json!({"a": 1})));
    assert_eq!(message(ask(&mut ctx, json!(["abort-operation", "no"]))), ILLEGAL);
    assert_eq!(ctx.verdict(), Verdict::Illegal);
}

#[test]
fn abort_and_retry_stop_the_script() {
    let mut ctx = on_node();
    assert_eq!(
        ask(&mut ctx, json!(["abort-operation", "no way"])),
        Step::Answer(Answer::Stop {
            message: "no way".into()
        })
    );
    assert_eq!(ctx.verdict(), Verdict::Aborted("no way".into()));
    let mut ctx = on_node();
    ask(&mut ctx, json!(["retry-operation", "wait", {"retry_after": 3}]));
    assert_eq!(
        ctx.verdict(),
        Verdict::Retry {
            message: "wait".into(),
            retry_after: Some(3.0)
        }
    );
    let mut ctx = on_node();
    assert_eq!(
        ask(&mut ctx, json!(["operation", "retry", "wait", "9"])),
        result(Value::Null)
    );
    assert_eq!(
        ctx.verdict(),
        Verdict::Retry {
            message: "wait".into(),
            retry_after: Some(9.0)
        }
    );
}

#[test]
fn what_lies_outside_becomes_an_effect() {
    let mut ctx = on_node();
    assert_eq!(
        ask(&mut ctx, json!(["logger", "info", "%s done", "half"])),
        Step::Effect(Effect::Log {
            level: "info",
            text: "half done".into()
        })
    );
    assert_eq!(
        ask(&mut ctx, json!(["logger", "warn", "100% done"])),
        Step::Effect(Effect::Log {
            level: "warning",
            text: "100% done".into()
        })
    );
    let (path, template) = (|| "a/b.txt".to_owned(), Some(Map::new()));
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
            Effect::Ask {
                question: Question::Execution(None),
                rest: Vec::new(),
            },
        ),
        (
            json!(["provider-context", "cloudify"]),
            Effect::Ask {
                question: Question::ProviderContext,
                rest: vec![json!("cloudify")],
            },
        ),
        (json!(["instance", "refresh"]), Effect::Refresh(EndOfRelationship::Own)),
    ] {
        assert_eq!(ask(&mut ctx, arguments.clone()), Step::Effect(effect), "{arguments}");
    }
}

#[test]
fn arguments_are_given_as_the_library_takes_them() {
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
        let message = message(ask(&mut ctx, arguments.clone()));
        assert!(message.contains(part), "{arguments}: {message}");
    }
}

#[test]
fn a_refreshed_instance_is_the_one_of_the_record() {
    let mut ctx = on_node();
    ask(&mut ctx, json!(["instance", "runtime-properties", "a", 5]));
    let mut now = end("web");
    now.instance.version = 9;
    now.instance.runtime_properties.insert("new".into(), json!(1));
    ctx.refreshed(EndOfRelationship::Own, *now);
    assert!(ctx.dirty().is_empty());
    ask(&mut ctx, json!(["instance", "runtime-properties", "new", 2]));
    assert_eq!(ctx.dirty()[0].version, 9);
}
