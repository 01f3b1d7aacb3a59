//! Real Python functions, run by Cloudify's own library in a fork server.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_operations::{
    ApiAccess, Dispatcher, End, Environment, Environments, ErrorKind, OperationCall, OperationContext, OperationError,
    OperationServices, Origin, Outcome, PluginNeed, PythonOptions, ServiceError, Subject, WorkplaceOptions,
};
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use serde_json::{Map, Value, json};

use crate::support::{data, ground, home, is_root, shared, workplace};

/// Functions of a plugin, one for each way to end.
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

def who(**_):
    return os.getppid()

def begins_anew(**_):
    return ctx.resume

@operation(resumable=True)
def goes_on(**_):
    return ctx.resume
"#;

/// A module that must not be imported where others are forked.
const THREADED: &str = "import threading, time
threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
def run(**_):
    return threading.active_count()
";

struct Quiet;

#[async_trait::async_trait]
impl OperationServices for Quiet {
    async fn log(&self, _: &str, _: &str) {}
    async fn event(&self, _: &str) {}
    async fn resource(&self, path: &str, _: Origin) -> Result<Bytes, ServiceError> {
        Err(ServiceError::NotFound(path.into()))
    }
    async fn instances(&self, _: &[String]) -> Result<Vec<End>, ServiceError> {
        Ok(Vec::new())
    }
    async fn update_instance(&self, id: &str, _: i32, _: &Map<String, Value>) -> Result<i32, ServiceError> {
        Err(ServiceError::NotFound(id.into()))
    }
}

struct Fixed(PathBuf);

#[async_trait::async_trait]
impl Environments for Fixed {
    async fn provide(&self, _: &PluginNeed, _: &dyn OperationServices) -> Result<Environment, OperationError> {
        Ok(Environment {
            python: self.0.clone(),
            plugin: Map::new(),
        })
    }
}

struct Bench {
    dispatcher: Dispatcher,
    tasks: Tasks,
    ground: tempfile::TempDir,
}

/// The interpreter with Cloudify's library that `deploy/test` makes.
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

impl Bench {
    fn new() -> Self {
        let ground = ground();
        let modules = ground.path().join("modules");
        std::fs::create_dir(&modules).unwrap();
        std::fs::write(modules.join("plugin.py"), PLUGIN).unwrap();
        std::fs::write(modules.join("threaded.py"), THREADED).unwrap();
        let workplace = WorkplaceOptions {
            environment: BTreeMap::from([
                ("PYTHONPATH".into(), modules.to_str().unwrap().into()),
                ("GREETING".into(), "hello".into()),
            ]),
            ..workplace(ground.path())
        };
        let tasks = Tasks::new("test");
        let options = PythonOptions {
            environments: Arc::new(Fixed(python())),
            api: ApiAccess::new(vec!["127.0.0.1".into()], 1, crate::support::authorities()),
            worker: conclave_operations::Worker::Manager("node1".into()),
            files: data(ground.path()).join("python"),
            tasks: tasks.clone(),
        };
        Self {
            dispatcher: Dispatcher::new(workplace, options).unwrap(),
            tasks,
            ground,
        }
    }

    async fn run(&self, function: &str, inputs: Value) -> Outcome {
        self.run_with(function, inputs, json!({}), Shutdown::never()).await
    }

    async fn run_with(&self, function: &str, inputs: Value, more: Value, shutdown: Shutdown) -> Outcome {
        let mut context = json!({
            "task_name": function, "task_id": "t1", "execution_id": "e1", "workflow_id": "install", "deployment_id": "d1",
            "blueprint_id": "b1", "tenant": {"name": "default_tenant"}, "operation": {"name": "i.create", "retry_number": 2},
        });
        context
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let call = OperationCall {
            context: OperationContext::parse(&context).unwrap(),
            inputs: inputs.as_object().unwrap().clone(),
            subject: Subject::Deployment,
            plugin: PluginNeed {
                name: "mine".into(),
                ..PluginNeed::default()
            },
            token: "token".into(),
        };
        let run = self.dispatcher.run(call, Arc::new(Quiet), shutdown);
        tokio::time::timeout(Duration::from_secs(120), run).await.unwrap()
    }

    async fn fails(&self, function: &str, inputs: Value) -> OperationError {
        match self.run(function, inputs).await {
            Outcome::Failed(error) => error,
            other => panic!("{function}: {other:?}"),
        }
    }

    async fn log(&self) -> String {
        let path = home(self.ground.path(), "d1").join("operations.log");
        tokio::fs::read_to_string(path).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_end_in_every_way() {
    let bench = Bench::new();
    let inputs = json!({"text": "ä", "list": [1, null, {"a": 0.5}]});
    assert_eq!(
        bench.run("plugin.echo", inputs.clone()).await,
        Outcome::Succeeded(inputs)
    );
    let seen = json!(["deployment", "d1", "mine", 2, "hello"]);
    assert_eq!(bench.run("plugin.context", json!({})).await, Outcome::Succeeded(seen));

    for (kind, expected) in [
        ("value", ("ValueError", ErrorKind::Recoverable)),
        ("recoverable", ("RecoverableError", ErrorKind::Recoverable)),
        ("final", ("NonRecoverableError", ErrorKind::NonRecoverable)),
    ] {
        let error = bench.fails("plugin.raises", json!({"kind": kind})).await;
        assert_eq!((error.type_name.as_str(), error.kind), expected);
        assert_eq!(error.message, "because");
        assert!(error.causes[0].traceback.contains("in raises"), "{error:?}");
    }
    assert!(bench.log().await.contains("Task plugin.raises[t1] raised"));
    let retry = bench.fails("plugin.raises", json!({"kind": "retry"})).await;
    assert_eq!((retry.kind, retry.retry_after), (ErrorKind::Retry, Some(7.0)));
    assert_eq!(
        bench.fails("plugin.raises", json!({"kind": "exit"})).await.kind,
        ErrorKind::Recoverable
    );
    let unhandled = bench.fails("plugin.unserializable", json!({})).await;
    assert!(unhandled.message.contains("rc=1") && unhandled.kind == ErrorKind::NonRecoverable);
    let missing = bench.fails("plugin.nothing", json!({})).await;
    assert!(
        missing.message.contains("has no function named 'nothing'"),
        "{missing:?}"
    );
    assert!(bench.fails("nowhere.run", json!({})).await.message.contains("nowhere"));
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_are_kept_from_each_other() {
    if !is_root() {
        eprintln!("skipped: operations have an account of their own only where the manager is root");
        return;
    }
    let bench = Bench::new();
    let read = async |deployment: &str, of: &str, more: Value| {
        let path = json!({"path": home(bench.ground.path(), of).join("mine")});
        let mut context = json!({"deployment_id": deployment});
        context
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        bench.run_with("plugin.reads", path, context, Shutdown::never()).await
    };
    let own = Outcome::Succeeded(json!("own"));
    assert_eq!(read("other", "other", json!({})).await, own);
    // A fork, and an interpreter of its own.
    for more in [json!({}), json!({"execution_env": {"GREETING": "own"}})] {
        let refused = read("d1", "other", more.clone()).await;
        assert!(
            matches!(&refused, Outcome::Failed(error) if error.type_name == "PermissionError"),
            "{refused:?}"
        );
        assert_eq!(read("d1", "d1", more).await, own);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_must_not_be_forked_is_not() {
    let bench = Bench::new();
    for _ in 0..3 {
        assert_eq!(bench.run("threaded.run", json!({})).await, Outcome::Succeeded(json!(2)));
    }
    let server = bench.run("plugin.who", json!({})).await;
    assert_eq!(bench.run("plugin.who", json!({})).await, server, "one server for all");
    let crash = bench.fails("plugin.crashes", json!({})).await;
    assert!(crash.message.contains("rc=-11"), "{crash:?}");
    // The server lives on, and gives that module interpreters of their own.
    assert_eq!(bench.run("plugin.who", json!({})).await, server);
    assert_eq!(
        bench.run("plugin.echo", json!({"a": 1})).await,
        Outcome::Succeeded(json!({"a": 1}))
    );

    // Variables that modules may read when they are imported.
    let more = json!({"execution_env": {"GREETING": "own"}});
    let seen = bench
        .run_with("plugin.context", json!({}), more, Shutdown::never())
        .await;
    assert!(matches!(seen, Outcome::Succeeded(Value::Array(seen)) if seen[4] == "own"));

    // A broken server is replaced.
    let Outcome::Succeeded(server) = server else {
        unreachable!()
    };
    let pid = nix::unistd::Pid::from_raw(i32::try_from(server.as_i64().unwrap()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    until("the server's end", || !is_alive(pid.as_raw())).await;
    let other = bench.run("plugin.who", json!({})).await;
    assert!(
        matches!(&other, Outcome::Succeeded(other) if *other != server),
        "{other:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn who_can_go_on_knows_of_an_interruption() {
    let bench = Bench::new();
    let run = async |function: &str, more: Value| bench.run_with(function, json!({}), more, Shutdown::never()).await;
    let said = |resumed: bool| Outcome::Succeeded(json!(resumed));
    assert_eq!(run("plugin.goes_on", json!({})).await, said(false));
    assert_eq!(run("plugin.goes_on", json!({"resume": true})).await, said(true));
    assert_eq!(run("plugin.begins_anew", json!({"resume": true})).await, said(false));
    let alone = json!({"resume": true, "execution_env": {"GREETING": "own"}});
    assert_eq!(run("plugin.goes_on", alone).await, said(false));
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_end_with_all_that_they_started() {
    let bench = Arc::new(Bench::new());
    let limited = |name: &str| json!({"path": shared(bench.ground.path()).join(name)});
    let more = json!({"timeout": 3, "timeout_recoverable": true});
    let timed_out = bench
        .run_with("plugin.waits", limited("a"), more, Shutdown::never())
        .await;
    assert!(
        matches!(&timed_out, Outcome::Failed(error) if error.kind == ErrorKind::Recoverable && error.message.contains("timeout of 3")),
        "{timed_out:?}"
    );
    let child = |name: &str| -> i32 {
        std::fs::read_to_string(shared(bench.ground.path()).join(name))
            .unwrap()
            .parse()
            .unwrap()
    };
    until("the end of the child", || !is_alive(child("a"))).await;

    let trigger = ShutdownTrigger::new();
    let (own, signal, inputs) = (Arc::clone(&bench), trigger.signal(), limited("b"));
    let run = bench.tasks.spawn("run", async move {
        own.run_with("plugin.waits", inputs, json!({}), signal).await
    });
    until("its start", || shared(bench.ground.path()).join("b").exists()).await;
    trigger.fire();
    assert_eq!(run.join().await.unwrap(), Outcome::Cancelled);
    until("the end of the child", || !is_alive(child("b"))).await;
}

fn is_alive(pid: i32) -> bool {
    // A zombie has closed its files: who writes to it knows of its end. Its state follows its name, which is in parentheses.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let end = Instant::now() + Duration::from_secs(30);
    while !is_so() {
        assert!(Instant::now() < end, "{what} did not come");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
