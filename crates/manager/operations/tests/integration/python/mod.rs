//! Tests that run real Python functions through Cloudify's library in a fork server.

mod updates;
mod worker;
mod workflows;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_operations::{
    ApiAccess, Dispatcher, Environment, Environments, ErrorKind, ExecutionEnvironmentOptions, NodeWithInstance,
    OperationCall, OperationContext, OperationError, OperationServices, Origin, Outcome, PluginSpec, PythonOptions,
    ServiceError, Subject,
};
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use conclave_testkit::{Capability, require, wait_until_async};
use serde_json::{Map, Value, json};

use crate::support::{create_test_root, data, execution_environment_options, home, shared};

/// Plugin functions, one for each way in which an operation can finish.
const PLUGIN: &str = r#"
import os, signal, subprocess, sys, threading, time
from cloudify import ctx
from cloudify.decorators import operation
from cloudify.exceptions import NonRecoverableError, RecoverableError

def echo(**inputs):
    inputs.pop('ctx')
    return inputs

def context(**_):
    return [ctx.type, ctx.deployment.id, ctx.plugin.name, ctx.operation.retry_number, os.environ['GREETING']]

def raises(kind, **_):
    if kind == 'exit':
        sys.exit(3)
    if kind == 'retry':
        return ctx.operation.retry('not yet', retry_after='7')
    raise {'value': ValueError, 'recoverable': RecoverableError, 'final': NonRecoverableError}[kind]('because')

def reads_yaml(text, **_):
    import yaml
    return yaml.safe_load(text)

def unserializable(**_):
    return object()

def crashes(**_):
    os.kill(os.getpid(), signal.SIGSEGV)

def waits(path, **_):
    child = subprocess.Popen(['sleep', '600'], start_new_session=True)
    with open(path + '.new', 'w') as file:
        file.write(str(child.pid))
    os.rename(path + '.new', path)
    time.sleep(600)

def reads(path, **_):
    with open('mine', 'w') as file:
        file.write('own')
    with open(path) as file:
        return file.read()

def no_new_privs(**_):
    with open('/proc/self/status') as status:
        return next(line.split()[1] for line in status if line.startswith('NoNewPrivs:'))

def who(**_):
    return os.getppid()

def begins_anew(**_):
    return ctx.resume

@operation(resumable=True)
def goes_on(**_):
    return ctx.resume

def updates_instance(loses_response, stored, **_):
    import http.server, json
    from cloudify.cluster import CloudifyClusterClient
    from cloudify_rest_client.exceptions import CloudifyClientError
    lost = [True] * loses_response

    class Manager(http.server.BaseHTTPRequestHandler):
        def respond(self, status, body):
            self.send_response(status)
            self.send_header('Content-Type', 'application/json')
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def do_PATCH(self):
            self.rfile.read(int(self.headers['Content-Length']))
            if not (lost and lost.pop()):
                self.respond(409, {'message': 'conflict', 'error_code': 'conflict_error', 'server_traceback': None})

        def do_GET(self):
            self.respond(200, {'id': 'web', 'version': 2, 'runtime_properties': stored})

    server = http.server.HTTPServer(('127.0.0.1', 0), Manager)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    client = CloudifyClusterClient(host=['127.0.0.1'], port=server.server_port, protocol='http')
    try:
        return client.node_instances.update('web', runtime_properties={'ports': (80,)}, version=1).version
    except CloudifyClientError as error:
        return error.status_code

def calls_hung_manager(**_):
    import socket, requests
    listener = socket.create_server(('127.0.0.1', 0))
    port = listener.getsockname()[1]
    sys.modules['conclave_failover'].HEALTH_CHECK_SECONDS = 0.1
    os.environ.update(REST_HOST='127.0.0.1', REST_PORT=str(port), no_proxy='*')
    try:
        requests.get('http://127.0.0.1:%d/' % port, timeout=(60, 0.1))
    except requests.RequestException as error:
        return type(error).__name__

def shares_connections(**_):
    import http.server, requests
    ports = []

    class Manager(http.server.BaseHTTPRequestHandler):
        protocol_version = 'HTTP/1.1'

        def do_GET(self):
            ports.append(self.client_address[1])
            self.send_response(204)
            self.end_headers()

    server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), Manager)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = 'http://127.0.0.1:%d/' % server.server_port
    sys.modules['conclave_connections'].MAX_AGE_SECONDS = 1000
    os.environ.update(REST_PORT=str(server.server_port), no_proxy='*')
    requests.get(url)
    requests.get(url)
    requests.get(url, verify=False)
    if os.fork() == 0:
        requests.get(url)
        os._exit(0)
    os.wait()
    configured = requests.Session()
    configured.adapters['http://'].init_poolmanager(10, 10, source_address=('127.0.0.1', 0))
    configured.get(url)
    os.environ['REST_PORT'] = '1'
    requests.get(url)
    cases = ['new session', 'other options', 'forked', 'own adapter', 'not a manager']
    return {case: port == ports[0] for case, port in zip(cases, ports[1:])}
"#;

/// A module that starts a thread at import time, so the fork server must not import it.
const THREADED: &str = "import threading, time
threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
def run(**_):
    return threading.active_count()
";

struct NoopServices;

#[async_trait::async_trait]
impl OperationServices for NoopServices {
    async fn log(&self, _: &str, _: &str) {}
    async fn event(&self, _: &str) {}
    async fn resource(&self, path: &str, _: Origin) -> Result<Bytes, ServiceError> {
        Err(ServiceError::NotFound(path.into()))
    }
    async fn instances(&self, _: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        Ok(Vec::new())
    }
    async fn update_instance(&self, id: &str, _: i32, _: &Map<String, Value>) -> Result<i32, ServiceError> {
        Err(ServiceError::NotFound(id.into()))
    }
}

struct FixedEnvironment(PathBuf);

#[async_trait::async_trait]
impl Environments for FixedEnvironment {
    async fn provide(&self, _: &PluginSpec, _: &dyn OperationServices) -> Result<Environment, OperationError> {
        Ok(Environment {
            python: self.0.clone(),
            plugin: Map::new(),
        })
    }
}

struct Fixture {
    dispatcher: Dispatcher,
    tasks: Tasks,
    root: tempfile::TempDir,
}

/// Returns the interpreter with Cloudify's library that `deploy/test` creates.
fn python() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache");
    let cache = match nix::unistd::Uid::effective().is_root() {
        true => "/var/cache".into(),
        false => std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from),
    };
    let python = cache.join("conclave/operations-7.0.5/bin/python");
    assert!(python.exists(), "{} is missing: run deploy/test once", python.display());
    python
}

impl Fixture {
    fn new() -> Self {
        let root = create_test_root();
        let modules = root.path().join("modules");
        std::fs::create_dir(&modules).unwrap();
        std::fs::write(modules.join("plugin.py"), PLUGIN).unwrap();
        std::fs::write(modules.join("threaded.py"), THREADED).unwrap();
        let environment_options = ExecutionEnvironmentOptions {
            environment: BTreeMap::from([
                ("PYTHONPATH".into(), modules.to_str().unwrap().into()),
                ("GREETING".into(), "hello".into()),
            ]),
            ..execution_environment_options(root.path(), |_| {})
        };
        let tasks = Tasks::new("test");
        let options = PythonOptions {
            environments: Arc::new(FixedEnvironment(python())),
            api: ApiAccess::new(vec!["127.0.0.1".into()], 1, crate::support::authorities()),
            worker: conclave_operations::Worker::Manager("node1".into()),
            files: data(root.path()).join("python"),
            tasks: tasks.clone(),
        };
        Self {
            dispatcher: Dispatcher::new(environment_options, options).unwrap(),
            tasks,
            root,
        }
    }

    async fn run(&self, function: &str, inputs: Value) -> Outcome {
        self.run_with(function, inputs, json!({}), Shutdown::never()).await
    }

    async fn run_with(&self, function: &str, inputs: Value, extra_context: Value, shutdown: Shutdown) -> Outcome {
        let mut context = json!({
            "task_name": function,
            "task_id": "t1",
            "execution_id": "e1",
            "workflow_id": "install",
            "deployment_id": "d1",
            "blueprint_id": "b1",
            "tenant": {"name": "default_tenant"},
            "operation": {"name": "i.create", "retry_number": 2},
        });
        context
            .as_object_mut()
            .unwrap()
            .extend(extra_context.as_object().unwrap().clone());
        let call = OperationCall {
            context: OperationContext::parse(&context).unwrap(),
            inputs: inputs.as_object().unwrap().clone(),
            subject: Subject::Deployment,
            plugin: PluginSpec {
                name: "mine".into(),
                ..PluginSpec::default()
            },
            token: "token".into(),
        };
        let run = self.dispatcher.run(call, Arc::new(NoopServices), shutdown);
        tokio::time::timeout(Duration::from_secs(120), run).await.unwrap()
    }

    async fn fails(&self, function: &str, inputs: Value) -> OperationError {
        match self.run(function, inputs).await {
            Outcome::Failed(error) => error,
            other => panic!("{function}: {other:?}"),
        }
    }

    async fn log(&self) -> String {
        let path = home(self.root.path(), "d1").join("operations.log");
        tokio::fs::read_to_string(path).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plugins_read_every_merge_key_of_a_yaml_mapping() {
    let inputs = json!({"text": "<<: {first: 1}\n<<: {second: 2}\n"});
    let outcome = Fixture::new().run("plugin.reads_yaml", inputs).await;
    assert_eq!(outcome, Outcome::Succeeded(json!({"first": 1, "second": 2})));
}

#[tokio::test(flavor = "multi_thread")]
async fn results_and_exceptions_map_to_outcomes() {
    let fixture = Fixture::new();
    let inputs = json!({"text": "ä", "list": [1, null, {"a": 0.5}]});
    assert_eq!(
        fixture.run("plugin.echo", inputs.clone()).await,
        Outcome::Succeeded(inputs)
    );
    let seen = json!(["deployment", "d1", "mine", 2, "hello"]);
    assert_eq!(fixture.run("plugin.context", json!({})).await, Outcome::Succeeded(seen));

    for (kind, expected) in [
        ("value", ("ValueError", ErrorKind::Recoverable)),
        ("recoverable", ("RecoverableError", ErrorKind::Recoverable)),
        ("final", ("NonRecoverableError", ErrorKind::NonRecoverable)),
    ] {
        let error = fixture.fails("plugin.raises", json!({"kind": kind})).await;
        assert_eq!((error.type_name.as_str(), error.kind), expected);
        assert_eq!(error.message, "because");
        assert!(error.causes[0].traceback.contains("in raises"), "{error:?}");
    }
    assert!(fixture.log().await.contains("Task plugin.raises[t1] raised"));
    let retry = fixture.fails("plugin.raises", json!({"kind": "retry"})).await;
    assert_eq!((retry.kind, retry.retry_after), (ErrorKind::Retry, Some(7.0)));
    assert_eq!(
        fixture.fails("plugin.raises", json!({"kind": "exit"})).await.kind,
        ErrorKind::Recoverable
    );
    let unhandled = fixture.fails("plugin.unserializable", json!({})).await;
    assert!(unhandled.message.contains("is not JSON") && unhandled.kind == ErrorKind::NonRecoverable);
    let missing = fixture.fails("plugin.nothing", json!({})).await;
    assert!(
        missing.message.contains("has no function named 'nothing'"),
        "{missing:?}"
    );
    assert!(
        fixture
            .fails("nowhere.run", json!({}))
            .await
            .message
            .contains("nowhere")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_are_isolated_from_each_other() {
    if !require(Capability::Root) {
        return;
    }
    let fixture = Fixture::new();
    let read = async |deployment: &str, owner: &str, extra_context: Value| {
        let path = json!({"path": home(fixture.root.path(), owner).join("mine")});
        let mut context = json!({"deployment_id": deployment});
        context
            .as_object_mut()
            .unwrap()
            .extend(extra_context.as_object().unwrap().clone());
        fixture.run_with("plugin.reads", path, context, Shutdown::never()).await
    };
    let own = Outcome::Succeeded(json!("own"));
    assert_eq!(read("other", "other", json!({})).await, own);
    // This covers both a forked process and a new interpreter.
    for extra_context in [json!({}), json!({"execution_env": {"GREETING": "own"}})] {
        let rejected = read("d1", "other", extra_context.clone()).await;
        assert!(
            matches!(&rejected, Outcome::Failed(error) if error.type_name == "PermissionError"),
            "{rejected:?}"
        );
        assert_eq!(read("d1", "d1", extra_context).await, own);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn python_code_cannot_gain_privileges() {
    if !require(Capability::Root) {
        return;
    }
    let fixture = Fixture::new();
    // This covers both a forked process and a new interpreter.
    for extra_context in [json!({}), json!({"execution_env": {"GREETING": "own"}})] {
        let run = fixture.run_with("plugin.no_new_privs", json!({}), extra_context, Shutdown::never());
        assert_eq!(run.await, Outcome::Succeeded(json!("1")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fork_unsafe_modules_run_in_new_interpreters() {
    let fixture = Fixture::new();
    for _ in 0..3 {
        assert_eq!(
            fixture.run("threaded.run", json!({})).await,
            Outcome::Succeeded(json!(2))
        );
    }
    let server = fixture.run("plugin.who", json!({})).await;
    assert_eq!(
        fixture.run("plugin.who", json!({})).await,
        server,
        "operations share one fork server"
    );
    let crash = fixture.fails("plugin.crashes", json!({})).await;
    assert!(crash.message.contains("rc=-11"), "{crash:?}");
    // The server survives, and runs the crashed module in new interpreters from now on.
    assert_eq!(fixture.run("plugin.who", json!({})).await, server);
    assert_eq!(
        fixture.run("plugin.echo", json!({"a": 1})).await,
        Outcome::Succeeded(json!({"a": 1}))
    );

    // Modules may read these variables at import time.
    let extra_context = json!({"execution_env": {"GREETING": "own"}});
    let seen = fixture
        .run_with("plugin.context", json!({}), extra_context, Shutdown::never())
        .await;
    assert!(matches!(seen, Outcome::Succeeded(Value::Array(seen)) if seen[4] == "own"));

    // A broken server is replaced.
    let Outcome::Succeeded(server) = server else {
        unreachable!()
    };
    let pid = nix::unistd::Pid::from_raw(i32::try_from(server.as_i64().unwrap()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    wait_until_async("the fork server to exit", || !is_alive(pid.as_raw())).await;
    let other = fixture.run("plugin.who", json!({})).await;
    assert!(
        matches!(&other, Outcome::Succeeded(other) if *other != server),
        "{other:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_resumable_functions_see_the_resume_flag() {
    let fixture = Fixture::new();
    let run = async |function: &str, extra_context: Value| {
        fixture
            .run_with(function, json!({}), extra_context, Shutdown::never())
            .await
    };
    let succeeded = |resumed: bool| Outcome::Succeeded(json!(resumed));
    assert_eq!(run("plugin.goes_on", json!({})).await, succeeded(false));
    assert_eq!(run("plugin.goes_on", json!({"resume": true})).await, succeeded(true));
    assert_eq!(
        run("plugin.begins_anew", json!({"resume": true})).await,
        succeeded(false)
    );
    let fresh_interpreter = json!({"resume": true, "execution_env": {"GREETING": "own"}});
    assert_eq!(run("plugin.goes_on", fresh_interpreter).await, succeeded(false));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exit_is_noticed_when_its_signal_interrupts_no_system_call() {
    // Delivery to another thread has the same effect as a signal that arrives just before the fork server's `select`.
    let divert_signals = "
import signal, threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
";
    let fixture = Fixture::new();
    std::fs::write(fixture.root.path().join("modules/sitecustomize.py"), divert_signals).unwrap();
    for round in 0..3 {
        let inputs = json!({"round": round});
        assert_eq!(
            fixture.run("plugin.echo", inputs.clone()).await,
            Outcome::Succeeded(inputs)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_and_cancel_kill_child_processes() {
    let fixture = Arc::new(Fixture::new());
    let limited = |name: &str| json!({"path": shared(fixture.root.path()).join(name)});
    let extra_context = json!({"timeout": 3, "timeout_recoverable": true});
    let timed_out = fixture
        .run_with("plugin.waits", limited("a"), extra_context, Shutdown::never())
        .await;
    assert!(
        matches!(&timed_out, Outcome::Failed(error)
            if error.kind == ErrorKind::Recoverable && error.message.contains("timeout of 3")),
        "{timed_out:?}"
    );
    let child = |name: &str| -> i32 {
        std::fs::read_to_string(shared(fixture.root.path()).join(name))
            .unwrap()
            .parse()
            .unwrap()
    };
    wait_until_async("the child process to exit", || !is_alive(child("a"))).await;

    let trigger = ShutdownTrigger::new();
    let own = Arc::clone(&fixture);
    let signal = trigger.signal();
    let inputs = limited("b");
    let run = fixture.tasks.spawn("run", async move {
        own.run_with("plugin.waits", inputs, json!({}), signal).await
    });
    wait_until_async("the operation to start", || {
        shared(fixture.root.path()).join("b").exists()
    })
    .await;
    trigger.fire();
    assert_eq!(run.join().await.unwrap(), Outcome::Cancelled);
    wait_until_async("the child process to exit", || !is_alive(child("b"))).await;
}

fn is_alive(pid: i32) -> bool {
    // A zombie counts as dead, because it has closed its files and writes to it fail. The state follows the name, which
    // is in parentheses.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_update_retried_after_a_lost_response_does_not_conflict_with_itself() {
    let fixture = Fixture::new();
    // The function returns the new version, or the status of the error.
    for (loses_response, port, expected) in [(true, 80, 2), (true, 81, 409), (false, 80, 409)] {
        let inputs = json!({"loses_response": loses_response, "stored": {"ports": [port]}});
        let outcome = fixture.run("plugin.updates_instance", inputs.clone()).await;
        assert_eq!(outcome, Outcome::Succeeded(json!(expected)), "{inputs}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_to_a_manager_share_a_connection_within_one_process() {
    let outcome = Fixture::new().run("plugin.shares_connections", json!({})).await;
    let is_shared = json!({
        "new session": true, "other options": false, "forked": false, "own adapter": false, "not a manager": false
    });
    assert_eq!(outcome, Outcome::Succeeded(is_shared));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_timeout_of_the_only_manager_is_retryable_if_it_hangs() {
    let outcome = Fixture::new().run("plugin.calls_hung_manager", json!({})).await;
    assert_eq!(outcome, Outcome::Succeeded(json!("ConnectionError")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_python_script_can_import_the_library() {
    let fixture = Fixture::new();
    let path = fixture.root.path().join("modules/local.py");
    let script = "from cloudify import ctx\nctx.returns(ctx.deployment.id)\n";
    tokio::fs::write(&path, script).await.unwrap();
    let inputs = json!({"script_path": format!("file://{}", path.display())});
    let outcome = fixture.run("script_runner.tasks.run", inputs).await;
    assert_eq!(outcome, Outcome::Succeeded(json!("d1")));
}
