//! Tests that a Python operation logs and uses its node instance without the REST API.

use conclave_operations::{InstanceView, NodeView};
use parking_lot::Mutex;

use super::*;

const MERGE_CASES: &str = include_str!("../../../src/property_merge_cases.json");

const OPERATION: &str = "
import json, os, signal, socket
from cloudify import ctx
from conclave_properties import SameKeyChanged, is_same, merge
from conclave_worker import WorkerConnection

def check_merge(cases):
    for name, base, first, second, expected in json.loads(cases):
        for ours, theirs in (first, second), (second, first):
            try:
                merged = merge(base, ours, theirs)
            except SameKeyChanged:
                merged = None
            assert is_same(merged, expected), name

def time_out(*_):
    raise TimeoutError()

class InterruptedResponses:
    def readline(self):
        os.kill(os.getpid(), signal.SIGALRM)

def run(merge_cases, **_):
    check_merge(merge_cases)
    ctx.logger.warning('port %d', ctx.node.properties['port'])
    assert ctx.node.properties['serial'] == 2 ** 64
    ctx.logger.info('file ' + chr(0xDC80))
    ctx.send_event(ctx.get_resource('own.py').decode())
    ctx.instance.update(on_conflict=lambda own, latest: dict(latest, merged=True))
    ctx.instance.runtime_properties['last'] = ctx.node.type
    signal.signal(signal.SIGALRM, time_out)
    connection = WorkerConnection()
    connection.socket, _peer = socket.socketpair()
    connection.responses = InterruptedResponses()
    try:
        connection.request('read', instance='web_1')
    except TimeoutError:
        return None
    return 'the timeout was swallowed'
";

/// Holds one instance, which another writer changes just before the first update.
struct OneInstance {
    current: Mutex<NodeWithInstance>,
    lines: Mutex<Vec<String>>,
}

#[async_trait::async_trait]
impl OperationServices for OneInstance {
    async fn log(&self, level: &str, text: &str) {
        self.lines.lock().push(format!("{level}: {text}"));
    }

    async fn event(&self, text: &str) {
        self.log("event", text).await;
    }

    async fn resource(&self, path: &str, _: Origin) -> Result<Bytes, ServiceError> {
        Ok(format!("source of {path}").into())
    }

    async fn instances(&self, _: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        Ok(vec![self.current.lock().clone()])
    }

    async fn update_instance(
        &self,
        id: &str,
        version: i32,
        properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError> {
        let instance = &mut self.current.lock().instance;
        if instance.version == 0 {
            instance.version = 1;
            instance.runtime_properties.insert("other".into(), json!(1));
        }
        if version != instance.version {
            return Err(ServiceError::Conflict(id.into()));
        }
        instance.version += 1;
        instance.runtime_properties.clone_from(properties);
        Ok(instance.version)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_worker_serves_the_logs_and_the_instance_of_a_python_operation() {
    let fixture = Fixture::new();
    std::fs::write(fixture.root.path().join("modules/served.py"), OPERATION).unwrap();
    let subject = NodeWithInstance {
        node: NodeView {
            id: "web".into(),
            type_name: "Server".into(),
            properties: Map::from_iter([
                ("port".to_owned(), json!(80)),
                ("serial".to_owned(), json!({"$int": "18446744073709551616"})),
            ]),
            ..NodeView::default()
        },
        instance: InstanceView {
            id: "web_1".into(),
            state: "creating".into(),
            ..InstanceView::default()
        },
    };
    // An operation with its own variables runs in a new interpreter.
    for variables in [json!({}), json!({"GREETING": "hi"})] {
        let context = json!({
            "task_name": "served.run", "task_id": "t1", "execution_id": "e1", "deployment_id": "d1",
            "blueprint_id": "b1", "tenant": {"name": "default_tenant"}, "execution_env": variables,
        });
        let call = OperationCall {
            context: OperationContext::parse(&context).unwrap(),
            inputs: Map::from_iter([
                ("script_path".to_owned(), json!("own.py")),
                ("merge_cases".to_owned(), json!(MERGE_CASES)),
            ]),
            subject: Subject::NodeInstance(Box::new(subject.clone())),
            plugin: PluginSpec::default(),
            token: "token".into(),
        };
        let services = Arc::new(OneInstance {
            current: Mutex::new(subject.clone()),
            lines: Mutex::default(),
        });
        let run = fixture.dispatcher.run(call, services.clone(), Shutdown::never());
        let outcome = tokio::time::timeout(Duration::from_secs(120), run).await;
        assert_eq!(outcome, Ok(Outcome::Succeeded(Value::Null)), "{}", fixture.log().await);
        assert_eq!(
            *services.lines.lock(),
            ["warning: port 80", r"info: file \udc80", "event: source of own.py"]
        );
        let stored = json!(services.current.lock().instance.runtime_properties);
        assert_eq!(stored, json!({"other": 1, "merged": true, "last": "Server"}));
    }
}
