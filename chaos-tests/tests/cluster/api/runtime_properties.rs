//! The size limit of runtime properties and concurrent changes to them, for every kind of operation.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Map, Value, json};

/// Linux limits an argument of the `ctx` command to 128 KiB, so the tests store pieces of this size.
const PIECE_BYTES: usize = 120_000;
/// The pieces that take 127 MiB.
pub(crate) const PIECES_AT_THE_LIMIT: usize = 1110;

/// The place where the operations of a check run.
pub(crate) struct Placement {
    pub(crate) executor: &'static str,
    /// The node template that contains all others.
    pub(crate) host: Value,
}

impl Placement {
    fn manager() -> Self {
        Self {
            executor: "central_deployment_agent",
            host: json!({"type": "cloudify.nodes.Root"}),
        }
    }

    fn operation(&self, script: &str, max_retries: u32, inputs: &Value) -> Value {
        json!({"implementation": script, "executor": self.executor, "inputs": inputs,
            "max_retries": max_retries, "retry_interval": 1})
    }

    /// Installs `nodes` on the host, runs `check`, and uninstalls them.
    async fn with_installed(
        &self,
        api: &Api,
        id: &str,
        mut nodes: Map<String, Value>,
        files: &[(&str, &str)],
        check: impl AsyncFnOnce(),
    ) {
        nodes.insert("host".into(), self.host.clone());
        let mut blueprint = format!("node_templates: {}\n", Value::Object(nodes));
        if files.iter().any(|(name, _)| *name == "workflow.py") {
            blueprint += "workflows: {custom: workflow.py}\n";
        }
        api.deploy(id, &blueprint, files).await;
        api.run(id, "install", json!({})).await;
        check().await;
        api.run(id, "uninstall", json!({})).await;
    }
}

fn node() -> Value {
    json!({"type": "cloudify.nodes.Root",
        "relationships": [{"type": "cloudify.relationships.contained_in", "target": "host"}]})
}

/// Returns a node whose instances each run `establish` for a relationship to `target`.
fn connected_node(target: &str, instances: u32, establish: &Value) -> Value {
    let mut source = node();
    source["instances"] = json!({"deploy": instances});
    let relationship = json!({"type": "cloudify.relationships.connected_to", "target": target,
        "source_interfaces": {"cloudify.interfaces.relationship_lifecycle": {"establish": establish}}});
    source["relationships"].as_array_mut().unwrap().push(relationship);
    source
}

async fn properties(api: &Api, deployment: &str, node: &str) -> Value {
    api.instances(deployment, node).await[0]["runtime_properties"].take()
}

const REGISTER_SH: &str = r#"#!/bin/bash -e
me=$(ctx source instance id)
sleep 1
ctx target instance runtime-properties "$me" up
ctx target instance runtime-properties "backends.$me" up
"#;

const REGISTER_PY: &str = "
import time
from cloudify import ctx
properties = ctx.target.instance.runtime_properties
time.sleep(1)
properties.setdefault('backends', {})[ctx.source.instance.id] = 'up'
properties[ctx.source.instance.id] = 'up'
";

/// Concurrent runs write equal values, so only the version shows their conflict.
const APPEND_SH: &str = r#"#!/bin/bash -e
items=$(ctx -j target instance runtime-properties get items '@[0]')
sleep 1
ctx target instance runtime-properties items "@${items%]}, 0]"
"#;

const APPEND_PY: &str = "
import time
from cloudify import ctx
items = ctx.target.instance.runtime_properties.get('items', [0])
time.sleep(1)
ctx.target.instance.runtime_properties['items'] = items + [0]
";

/// Twenty servers register without a retry, and three that append to one list lose no item.
pub(crate) async fn check_concurrent_changes(api: &Api, placement: &Placement) {
    let files = [
        ("register.sh", REGISTER_SH),
        ("register.py", REGISTER_PY),
        ("append.sh", APPEND_SH),
        ("append.py", APPEND_PY),
    ];
    let mut nodes = Map::new();
    for language in ["sh", "py"] {
        for (action, instances, max_retries) in [("register", 20, 0), ("append", 3, 5)] {
            let target = format!("{action}_{language}");
            let establish = placement.operation(&format!("{action}.{language}"), max_retries, &json!({}));
            nodes.insert(
                format!("{target}_server"),
                connected_node(&target, instances, &establish),
            );
            nodes.insert(target, node());
        }
    }
    let check = async || {
        for language in ["sh", "py"] {
            let servers = api.instances("shared", &format!("register_{language}_server")).await;
            let entry = |server: &Value| (server["id"].as_str().unwrap().to_owned(), json!("up"));
            let mut expected: Value = servers.iter().map(entry).collect();
            expected["backends"] = expected.clone();
            assert_eq!(
                properties(api, "shared", &format!("register_{language}")).await,
                expected
            );
            let appended = properties(api, "shared", &format!("append_{language}")).await;
            assert_eq!(appended, json!({"items": [0, 0, 0, 0]}), "{language}");
        }
    };
    placement.with_installed(api, "shared", nodes, &files, check).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_changes_of_one_instance_are_all_kept() {
    let test = TestCluster::shared().await;
    check_concurrent_changes(&test.api(1), &Placement::manager()).await;
}

const FILL_SH: &str = r#"#!/bin/bash -e
piece=$(yes x, | tr -d '\n' | head -c 120000)
for end in source target; do
  for number in $(seq "$pieces"); do ctx $end instance runtime-properties "piece$number" "$piece"; done
done
"#;

const FILL_PY: &str = "
from cloudify import ctx
from cloudify.state import ctx_parameters
state = 'x,' * 60000 * ctx_parameters['pieces']
for end in ctx.source, ctx.target:
    end.instance.runtime_properties['state'] = state
    end.instance.update()
    assert end.instance.runtime_properties['state'] == state
";

/// The workflow's library posts the result of the operation to the REST API.
const WORKFLOW: &str = "
from cloudify.manager import get_rest_client
from cloudify.workflows import ctx
client = get_rest_client()
source, = ctx.get_node('py_source').instances
graph = ctx.graph_mode()
task = source.execute_operation('test.result')
graph.add_task(task)
graph.execute()
assert len(task.async_result.result) == 3000000
state = client.node_instances.get(source.id).runtime_properties
copy, = ctx.get_node('by_workflow').instances
client.node_instances.update(copy.id, runtime_properties=state, force=True)
";

const RESULT_PY: &str = "from cloudify import ctx\nctx.returns('x' * 3000000)\n";

/// Stores this many pieces in each instance: with scripts at both ends of a relationship, a workflow and a request.
pub(crate) async fn check_large_properties(api: &Api, placement: &Placement, pieces: usize) {
    let files = [
        ("fill.sh", FILL_SH),
        ("fill.py", FILL_PY),
        ("result.py", RESULT_PY),
        ("workflow.py", WORKFLOW),
    ];
    let mut nodes = Map::from_iter(["by_workflow", "by_request"].map(|name| (name.to_owned(), node())));
    for language in ["sh", "py"] {
        let target = format!("{language}_target");
        let establish = placement.operation(&format!("fill.{language}"), 0, &json!({"pieces": pieces}));
        nodes.insert(format!("{language}_source"), connected_node(&target, 1, &establish));
        nodes.insert(target, node());
    }
    nodes["py_source"]["interfaces"] = json!({"test": {"result": placement.operation("result.py", 0, &json!({}))}});
    let names: Vec<String> = nodes.keys().cloned().collect();
    let check = async || {
        api.run("large", "custom", json!({})).await;
        let id = api.instances("large", "by_request").await[0]["id"].take();
        let request = format!("PATCH /node-instances/{}?force=true", id.as_str().unwrap());
        let state = "x".repeat(pieces * PIECE_BYTES);
        api.send(&request, json!({"version": 1, "runtime_properties": {"state": state}}))
            .await;
        for name in &names {
            let stored = properties(api, "large", name).await;
            let values = stored.as_object().unwrap().values();
            let bytes: usize = values.map(|value| value.as_str().unwrap().len()).sum();
            assert_eq!(bytes, pieces * PIECE_BYTES, "{name}");
        }
    };
    placement.with_installed(api, "large", nodes, &files, check).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn runtime_properties_can_exceed_an_ordinary_request() {
    let test = TestCluster::shared().await;
    check_large_properties(&test.api(1), &Placement::manager(), 25).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the same paths with 3 MB"]
async fn runtime_properties_can_reach_their_limit() {
    let test = TestCluster::one().await;
    check_large_properties(&test.api(1), &Placement::manager(), PIECES_AT_THE_LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operation_beyond_the_size_limit_fails_once_and_keeps_its_small_properties() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let script = "
from cloudify import ctx
ctx.instance.runtime_properties.update(dict(id='vm-1', attempt=ctx.operation.retry_number, state=[0] * 1400000))
";
    let create = Placement::manager().operation("create.py", 3, &json!({}));
    let vm =
        json!({"type": "cloudify.nodes.Root", "interfaces": {"cloudify.interfaces.lifecycle": {"create": create}}});
    let blueprint = format!("node_templates: {}", json!({"vm": vm}));
    api.deploy("app", &blueprint, &[("create.py", script)]).await;
    let execution = api.run_failing("app", "install", json!({}), "more than 128 MiB").await;
    assert!(
        execution["error"].to_string().contains("properties state of vm_"),
        "{execution}"
    );
    assert_eq!(properties(&api, "app", "vm").await, json!({"id": "vm-1", "attempt": 0}));

    let id = api.instances("app", "vm").await[0]["id"].take();
    let request = format!("PATCH /node-instances/{}?force=true", id.as_str().unwrap());
    let nested = |levels| {
        let properties = (0..levels).fold(json!(0), |inner, _| json!({"a": inner}));
        json!({"version": 1, "runtime_properties": properties})
    };
    api.send(&request, nested(100)).await;
    api.assert_rejected(&request, nested(101), &["400", "100 levels"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workflow_that_sends_too_large_an_operation_fails() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let workflow = "
from cloudify.workflows import ctx
instance, = ctx.node_instances
instance.execute_operation('cloudify.interfaces.lifecycle.create', kwargs={'items': [0] * 500001}).get()
";
    let blueprint = super::node_with_create_script("vm", "") + "workflows: {custom: workflow.py}\n";
    let files = [("create.sh", "true"), ("workflow.py", workflow)];
    api.deploy("app", &blueprint, &files).await;
    api.run_failing("app", "custom", json!({}), "more than 500000 values")
        .await;
}
