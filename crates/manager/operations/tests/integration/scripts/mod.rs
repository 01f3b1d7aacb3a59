//! Tests that run real scripts as processes, with the real `ctx` command.

mod directories;
mod failover;
mod options;
mod privileges;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_operations::{
    ApiAccess, Dispatcher, Environment, Environments, ErrorKind, InstanceView, Limits, NodeView, NodeWithInstance,
    OperationCall, OperationContext, OperationError, OperationServices, Origin, Outcome, PluginSpec, PythonOptions,
    SandboxOptions, ServiceError, Subject,
};
use conclave_runtime::account::Account;
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use conclave_testkit::{Capability, require, wait_until_async};
use conclave_types::Credential;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::support::{create_test_root, data, execution_environment_options, home, is_alive, kill, read, shared};

/// Mock services that serve files from memory and record all other calls.
#[derive(Default)]
pub struct Recorder {
    pub files: BTreeMap<String, String>,
    /// The instances in the mock database, which may differ from those passed to operations.
    pub instances: Vec<NodeWithInstance>,
    pub lines: Mutex<Vec<String>>,
    pub updates: Mutex<Vec<(String, i32, Value)>>,
    pub conflict: bool,
}

#[async_trait::async_trait]
impl OperationServices for Recorder {
    async fn log(&self, level: &str, text: &str) {
        self.lines.lock().push(format!("{level} {text}"));
    }

    async fn event(&self, text: &str) {
        self.lines.lock().push(format!("event {text}"));
    }

    async fn resource(&self, path: &str, _: Origin) -> Result<Bytes, ServiceError> {
        self.files
            .get(path)
            .map(|text| text.clone().into())
            .ok_or_else(|| ServiceError::NotFound(path.into()))
    }

    async fn instances(&self, ids: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        let all = self.instances.iter();
        Ok(all.filter(|end| ids.contains(&end.instance.id)).cloned().collect())
    }

    async fn update_instance(
        &self,
        id: &str,
        version: i32,
        properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError> {
        if self.conflict {
            return Err(ServiceError::Conflict(id.into()));
        }
        self.updates
            .lock()
            .push((id.into(), version, Value::Object(properties.clone())));
        Ok(version + 1)
    }
}

impl Recorder {
    fn has_line(&self, line: &str) -> bool {
        self.lines.lock().iter().any(|recorded| recorded == line)
    }
}

struct NoEnvironments;

#[async_trait::async_trait]
impl Environments for NoEnvironments {
    async fn provide(&self, _: &PluginSpec, _: &dyn OperationServices) -> Result<Environment, OperationError> {
        Err(OperationError::non_recoverable("these tests run scripts only"))
    }
}

fn python(root: &Path) -> PythonOptions {
    PythonOptions {
        environments: Arc::new(NoEnvironments),
        api: ApiAccess::new(vec!["127.0.0.1".into()], 1, crate::support::authorities()),
        worker: conclave_operations::Worker::Manager("node1".into()),
        files: data(root).join("python"),
        tasks: Tasks::new("test"),
    }
}

pub struct Fixture {
    runner: Dispatcher,
    recorder: Arc<Recorder>,
    pub root: tempfile::TempDir,
}

impl Fixture {
    fn new(recorder: Recorder) -> Self {
        Self::with(recorder, |_| {})
    }

    pub fn with(recorder: Recorder, configure: impl FnOnce(&mut SandboxOptions)) -> Self {
        let root = create_test_root();
        let options = execution_environment_options(root.path(), configure);
        Self {
            runner: Dispatcher::new(options, python(root.path())).unwrap(),
            recorder: Arc::new(recorder),
            root,
        }
    }

    async fn run(&self, script: &str) -> Outcome {
        self.run_call(call(json!({"script_source": script})), Shutdown::never())
            .await
    }

    pub async fn run_call(&self, call: OperationCall, shutdown: Shutdown) -> Outcome {
        let services: Arc<dyn OperationServices> = self.recorder.clone();
        tokio::time::timeout(Duration::from_secs(60), self.runner.run(call, services, shutdown))
            .await
            .unwrap()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        shared(self.root.path()).join(name)
    }
}

pub fn call(inputs: Value) -> OperationCall {
    let context = json!({
        "task_name": "script_runner.tasks.run", "task_id": "t1", "execution_id": "e1", "workflow_id": "install",
        "deployment_id": "d1", "blueprint_id": "b1", "tenant": {"name": "default_tenant"},
        "operation": {"name": "cloudify.interfaces.lifecycle.create", "retry_number": 0, "max_retries": 60},
    });
    let end = NodeWithInstance {
        node: NodeView {
            id: "web".into(),
            properties: json!({"port": 8080, "empty": ""}).as_object().unwrap().clone(),
            ..NodeView::default()
        },
        instance: InstanceView {
            id: "web_abc123".into(),
            version: 7,
            runtime_properties: json!({"before": 1}).as_object().unwrap().clone(),
            relationships: vec![json!({"type": "connected_to", "target_id": "db_1", "target_name": "db"})],
            ..InstanceView::default()
        },
    };
    OperationCall {
        context: OperationContext::parse(&context).unwrap(),
        inputs: inputs.as_object().unwrap().clone(),
        subject: Subject::NodeInstance(Box::new(end)),
        plugin: PluginSpec::default(),
        token: Credential::default(),
    }
}

pub fn failure(outcome: Outcome) -> conclave_operations::OperationError {
    match outcome {
        Outcome::Failed(error) => error,
        other => panic!("not a failure: {other:?}"),
    }
}

#[tokio::test]
async fn a_script_reads_and_sets_its_context() {
    let script = "#!/bin/bash -e
        ctx logger info \"port is $(ctx node properties port)\"
        ctx instance runtime-properties url http://localhost:$(ctx node properties port)/
        ctx instance runtime-properties nested.count @3
        test \"$(ctx instance runtime_properties before)\" = 1
        test -z \"$(ctx node properties empty)\"
        test \"$greeting\" = 'hello world'
        test \"$list\" = '[1, \"two\"]'
        test \"$(ctx -j node properties)\" = '{\"port\": 8080, \"empty\": \"\"}'
        echo to stdout
        echo to stderr >&2
        ctx send-event 'half way'
        ctx returns @'{\"done\": true}'
    ";
    let fixture = Fixture::new(Recorder {
        files: [("scripts/a.sh".into(), script.into())].into(),
        ..Recorder::default()
    });
    let inputs = json!({"script_path": "scripts/a.sh", "greeting": "hello world", "list": [1, "two"]});
    let outcome = fixture.run_call(call(inputs), Shutdown::never()).await;
    assert_eq!(
        outcome,
        Outcome::Succeeded(json!({"done": true})),
        "{:?}",
        fixture.recorder.lines.lock()
    );
    for line in [
        "info port is 8080",
        "info <out> to stdout",
        "info <err> to stderr",
        "event half way",
    ] {
        assert!(
            fixture.recorder.has_line(line),
            "{line} in {:?}",
            fixture.recorder.lines.lock()
        );
    }
    let stored = json!({"before": 1, "url": "http://localhost:8080/", "nested": {"count": 3}});
    assert_eq!(*fixture.recorder.updates.lock(), [("web_abc123".to_owned(), 7, stored)]);
}

#[tokio::test]
async fn failed_script_is_recoverable_and_saves_runtime_properties() {
    let fixture = Fixture::new(Recorder::default());
    let error = failure(
        fixture
            .run("echo out; echo err >&2; ctx instance runtime-properties a b; exit 3")
            .await,
    );
    assert_eq!(
        (error.kind, error.type_name.as_str()),
        (ErrorKind::Recoverable, "ProcessException")
    );
    let (command, rest) = error.message.split_once(", exit_code: ").unwrap();
    assert!(
        command.starts_with("command: /") && command.ends_with("/script.sh"),
        "{command}"
    );
    // Setting a property returns nothing, so `ctx` prints nothing.
    assert_eq!(rest, "3, stdout: out\n, stderr: err\n");
    assert_eq!(fixture.recorder.updates.lock().len(), 1);
}

#[tokio::test]
async fn explicit_update_writes_immediately_and_increments_version() {
    let fixture = Fixture::new(Recorder::default());
    let outcome = fixture
        .run("ctx instance runtime-properties a 1; ctx instance update; ctx instance runtime-properties a 2")
        .await;
    assert_eq!(outcome, Outcome::Succeeded(Value::Null));
    let versions: Vec<_> = fixture
        .recorder
        .updates
        .lock()
        .iter()
        .map(|(_, version, _)| *version)
        .collect();
    assert_eq!(versions, [7, 8]);
}

#[tokio::test]
async fn script_starts_with_no_signals_blocked() {
    let fixture = Fixture::new(Recorder::default());
    fixture.run("#!/bin/bash\nexec grep SigBlk /proc/self/status").await;
    assert!(fixture.recorder.has_line("info <out> SigBlk:\t0000000000000000"));
}

#[tokio::test]
async fn a_conflict_fails_the_operation() {
    let fixture = Fixture::new(Recorder {
        conflict: true,
        ..Recorder::default()
    });
    let error = failure(fixture.run("ctx instance runtime-properties a 1").await);
    assert_eq!(error.kind, ErrorKind::Recoverable);
    assert!(
        error.message.contains("web_abc123 was modified concurrently"),
        "{}",
        error.message
    );
}

#[tokio::test]
async fn retry_and_abort_decide_the_outcome() {
    let fixture = Fixture::new(Recorder::default());
    let error = failure(fixture.run("ctx operation retry 'not yet' 9").await);
    assert_eq!(
        (error.kind, error.retry_after, error.message.as_str()),
        (ErrorKind::Retry, Some(9.0), "not yet")
    );
    let error = failure(
        fixture
            .run("set -e; ctx abort-operation 'never'; echo not reached")
            .await,
    );
    assert_eq!(
        (error.kind, error.message.as_str()),
        (ErrorKind::NonRecoverable, "never")
    );
    assert!(!fixture.recorder.has_line("info <out> not reached"));
    assert!(fixture.recorder.has_line("info <err> never"));
    let error = failure(fixture.run("ctx returns 1; ctx returns 2").await);
    assert_eq!(error.message, "ctx may only abort or return once");
    assert_eq!(error.kind, ErrorKind::NonRecoverable);
}

#[tokio::test]
async fn resources_are_downloaded() {
    let files = BTreeMap::from([
        ("files/index.html".to_owned(), "<p>hello</p>".to_owned()),
        ("dos.sh".to_owned(), "#!/bin/bash\r\nctx returns hello\r\n".to_owned()),
    ]);
    let fixture = Fixture::new(Recorder {
        files,
        ..Recorder::default()
    });
    let outcome = fixture
        .run(
            "set -e
             path=$(ctx download-resource files/index.html)
             cp $path copy.html
             ctx download-resource files/index.html $PWD/named.html
             ctx returns \"$(ctx get-resource files/index.html) $(cat named.html)\"",
        )
        .await;
    assert_eq!(outcome, Outcome::Succeeded(json!("<p>hello</p> <p>hello</p>")));
    assert_eq!(read(&home(fixture.root.path(), "d1").join("copy.html")), "<p>hello</p>");
    let error = failure(fixture.run("ctx get-resource nothing").await);
    assert!(error.message.contains("nothing was not found"), "{}", error.message);
    let error = failure(
        fixture
            .run_call(call(json!({"script_path": "nothing.sh"})), Shutdown::never())
            .await,
    );
    assert!(
        error.message.starts_with("the script nothing.sh was not found"),
        "{}",
        error.message
    );
    assert_eq!(error.kind, ErrorKind::NonRecoverable);
    let dos = call(json!({"script_path": "dos.sh"}));
    assert_eq!(
        fixture.run_call(dos, Shutdown::never()).await,
        Outcome::Succeeded(json!("hello"))
    );
}

fn instance(node: &str, id: &str, properties: Value) -> NodeWithInstance {
    NodeWithInstance {
        node: NodeView {
            id: node.into(),
            ..NodeView::default()
        },
        instance: InstanceView {
            id: id.into(),
            version: 20,
            runtime_properties: properties.as_object().unwrap().clone(),
            ..InstanceView::default()
        },
    }
}

#[tokio::test]
async fn templates_are_rendered_with_ctx() {
    let sign = "{{ ctx.node.name }} for {{ who | default('all') }}:\
        {% for r in ctx.instance.relationships %} {{ r.target.instance.runtime_properties.ip }}{% endfor %}\n";
    let fixture = Fixture::new(Recorder {
        files: [
            ("conf/sign.txt".into(), sign.into()),
            ("plain".into(), "no template {\n".into()),
            ("wrong".into(), "line\n{{ ctx.instance.host_ip }}".into()),
            (
                "endless".into(),
                "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}".into(),
            ),
        ]
        .into(),
        instances: vec![instance("db", "db_1", json!({"ip": "10.0.0.9"}))],
        ..Recorder::default()
    });
    let script = r#"set -e
        cat "$(ctx download-resource-and-render conf/sign.txt)"
        ctx download-resource-and-render conf/sign.txt $PWD/sign '@{"template_variables": {"who": "you"}}'
        cat $PWD/sign
        test "$(ctx get-resource-and-render plain)" = 'no template {'
        test "$(ctx capabilities get-all)" = "{'db_1': {'ip': '10.0.0.9'}}"
        ctx get-resource-and-render wrong 2>&1 || true
        ctx get-resource-and-render endless 2>&1 || true"#;
    let outcome = fixture.run(script).await;
    let lines = fixture.recorder.lines.lock().join("\n");
    assert_eq!(outcome, Outcome::Succeeded(Value::Null), "{lines}");
    for part in [
        "<out> web for all: 10.0.0.9",
        "web for you: 10.0.0.9",
        "failed to render template wrong: ",
        "web_abc123 has no host_ip: it is not contained in a host (in wrong:2)",
        "failed to render template endless: rendering takes too long",
    ] {
        assert!(lines.contains(part), "{part} in {lines}");
    }
}

#[tokio::test]
async fn refresh_loads_concurrent_changes() {
    let fixture = Fixture::new(Recorder {
        instances: vec![instance("web", "web_abc123", json!({"before": 2}))],
        ..Recorder::default()
    });
    let script = "set -e
        ctx instance refresh
        ctx instance runtime-properties after $(ctx instance runtime-properties before)";
    assert_eq!(fixture.run(script).await, Outcome::Succeeded(Value::Null));
    let stored = json!({"before": 2, "after": "2"});
    assert_eq!(
        *fixture.recorder.updates.lock(),
        [("web_abc123".to_owned(), 20, stored)]
    );
}

/// Starts an HTTP server for scripts on a free port, and returns its address.
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn script_server(tasks: &Tasks) -> String {
    use axum::http::{HeaderMap, StatusCode, header};
    use axum::response::{IntoResponse, Redirect};
    use axum::routing::get;
    let private = async |headers: HeaderMap| match headers.get(header::AUTHORIZATION) {
        Some(credentials) if credentials == "Basic bWU6c2VjcmV0" => "ctx returns private".into_response(),
        _ => StatusCode::UNAUTHORIZED.into_response(),
    };
    let router = axum::Router::new()
        .route(
            "/x.sh",
            get(async || "#!/bin/sh\nctx returns \"fetched by $(id -un) for $word\""),
        )
        .route(
            "/x.py",
            get(async || "import subprocess\nsubprocess.check_call(['ctx', 'returns', 'python'])"),
        )
        .route("/moved", get(async || Redirect::temporary("/x.sh")))
        .route("/circle", get(async || Redirect::temporary("/circle")))
        .route("/private.sh", get(private))
        .route("/large", get(async || vec![b'x'; 65 << 20]))
        .route("/broken", get(async || StatusCode::BAD_GATEWAY));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let shutdown = tasks.shutdown();
    tasks.spawn("scripts", async move {
        shutdown.run_until(axum::serve(listener, router).into_future()).await;
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_are_downloaded_from_urls() {
    let fixture = Fixture::new(Recorder::default());
    let tasks = Tasks::new("server");
    let server = script_server(&tasks).await;
    let run = async |path: &str| {
        let inputs = json!({"script_path": format!("http://{path}"), "word": "you"});
        fixture.run_call(call(inputs), Shutdown::never()).await
    };
    let account = Account::for_children_or_create("conclave-operations").unwrap();
    let fetched = Outcome::Succeeded(format!("fetched by {} for you", account.name()).into());
    assert_eq!(run(&format!("{server}/x.sh")).await, fetched);
    assert_eq!(run(&format!("{server}/moved")).await, fetched);
    assert_eq!(
        run(&format!("{server}/x.py")).await,
        Outcome::Succeeded("python".into())
    );
    let private = run(&format!("me:secret@{server}/private.sh")).await;
    assert_eq!(private, Outcome::Succeeded("private".into()));
    for (path, kind, expected) in [
        ("nothing.sh", ErrorKind::NonRecoverable, "responded with 404"),
        ("private.sh", ErrorKind::NonRecoverable, "responded with 401"),
        ("circle", ErrorKind::NonRecoverable, "too many redirects (limit: 5)"),
        ("large", ErrorKind::NonRecoverable, "larger than 67108864 bytes"),
        ("broken", ErrorKind::Recoverable, "responded with 502"),
    ] {
        let error = failure(run(&format!("{server}/{path}")).await);
        assert_eq!(error.kind, kind, "{}", error.message);
        assert!(error.message.contains(expected), "{}", error.message);
    }
    tasks.stop(Duration::from_secs(5)).await;
    let unreachable_error = failure(run(&format!("{server}/x.sh")).await);
    assert_eq!(
        unreachable_error.kind,
        ErrorKind::Recoverable,
        "{}",
        unreachable_error.message
    );
}

#[tokio::test]
async fn scripts_run_as_their_account() {
    let fixture = Fixture::new(Recorder {
        files: [("a".into(), "changed".into())].into(),
        ..Recorder::default()
    });
    let secret = fixture.path("key");
    std::fs::write(&secret, "secret").unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    let script = format!(
        "echo \"user $(id -un) groups $(id -Gn) home $HOME\"
        echo by name > /dev/stdout
        ctx download-resource a {0} 2>&1 || true
        cat {0} 2>&1 || true
        ls {1}/work/deployments 2>&1 || true",
        secret.display(),
        data(fixture.root.path()).display()
    );
    assert_eq!(fixture.run(&script).await, Outcome::Succeeded(Value::Null));
    assert!(fixture.recorder.has_line("info <out> by name"));
    if require(Capability::Root) {
        let home = home(fixture.root.path(), "d1");
        let user = "user conclave-operations groups conclave-operations";
        assert!(
            fixture
                .recorder
                .has_line(&format!("info <out> {user} home {}", home.display()))
        );
        let lines = fixture.recorder.lines.lock().join("\n");
        assert_eq!(lines.matches("ermission denied").count(), 3, "{lines}");
        assert_eq!(read(&secret), "secret");
        let error = failure(
            fixture
                .run_call(
                    call(json!({"script_path": format!("file://{}", secret.display())})),
                    Shutdown::never(),
                )
                .await,
        );
        assert!(error.message.contains("ermission denied"), "{}", error.message);
    }
}

#[tokio::test]
async fn memory_and_process_limits_are_enforced() {
    let fixture = Fixture::with(Recorder::default(), |options| {
        options.limits = Some(Limits {
            process_memory: 256 << 20,
            processes: 300,
            ..crate::support::LIMITS
        });
    });
    let allocate = |megabytes: u32| format!("python3 -c 'print(len(b\"x\" * ({megabytes} << 20)))'");
    assert_eq!(fixture.run(&allocate(100)).await, Outcome::Succeeded(Value::Null));
    let error = failure(fixture.run(&allocate(300)).await);
    assert!(error.message.contains("MemoryError"), "{}", error.message);
    if require(Capability::Root) {
        let error = failure(fixture.run("for n in $(seq 400); do sleep 2 & done").await);
        // Other processes of the account also count, so the limit may be hit before the script starts.
        let expected = ["fork", "temporarily unavailable"];
        assert!(
            expected.iter().any(|expected| error.message.contains(expected)),
            "{}",
            error.message
        );
    }
}

#[tokio::test]
async fn background_process_keeps_logging_after_manager_exit() {
    let fixture = Fixture::new(Recorder::default());
    let pid_file = fixture.path("pid");
    let go = fixture.path("go");
    let script = format!(
        "(while [ ! -e {go} ]; do sleep 0.02; done; echo still here; echo and here >&2; exec sleep 300) &
        echo $! > {pid}; echo started",
        go = go.display(),
        pid = pid_file.display()
    );
    assert_eq!(fixture.run(&script).await, Outcome::Succeeded(Value::Null));
    assert!(fixture.recorder.has_line("info <out> started"));
    let Fixture { runner, root, .. } = fixture;
    // Dropping the runner simulates a manager exit, which closes the manager's ends of the output pipes.
    drop(runner);
    std::fs::write(&go, "").unwrap();
    let log = home(root.path(), "d1").join("services.log");
    wait_until_async("the service to write its log lines", || read(&log).lines().count() == 2).await;
    let pid = read(&pid_file);
    assert!(is_alive(&pid), "the background service keeps running");
    kill(&pid);
}

#[tokio::test]
async fn timeout_kills_the_process_group() {
    let fixture = Fixture::new(Recorder::default());
    let pid_file = fixture.path("pid");
    let script = format!("(trap '' TERM; sleep 300) & echo $! > {}; wait", pid_file.display());
    let mut operation = call(json!({"script_source": script}));
    operation.context.timeout = Some(0.5);
    let error = failure(fixture.run_call(operation, Shutdown::never()).await);
    assert_eq!(error.kind, ErrorKind::NonRecoverable);
    assert_eq!(error.message, "Process killed due to timeout of 0.5 seconds");
    let pid = read(&pid_file);
    wait_until_async("the process group to exit", || !is_alive(&pid)).await;
}

#[tokio::test]
async fn cancelled_script_cleans_up_and_saves_runtime_properties() {
    let fixture = Fixture::new(Recorder::default());
    let pid_file = fixture.path("pid");
    // A process that has left the script's process group must also be killed.
    let script = format!(
        "trap 'sleep 0.3; ctx instance runtime-properties cleaned yes; exit 1' TERM
        ctx instance runtime-properties made disk-7
        setsid sleep 300 & echo $! > {}
        while :; do sleep 0.05; done",
        pid_file.display()
    );
    let trigger = ShutdownTrigger::new();
    let shutdown = trigger.signal();
    let started = async {
        wait_until_async("the script to start", || !read(&pid_file).is_empty()).await;
        trigger.fire();
    };
    let (outcome, ()) = tokio::join!(
        fixture.run_call(call(json!({"script_source": script})), shutdown),
        started
    );
    assert_eq!(outcome, Outcome::Cancelled);
    let stored = json!({"before": 1, "made": "disk-7", "cleaned": "yes"});
    assert_eq!(*fixture.recorder.updates.lock(), [("web_abc123".to_owned(), 7, stored)]);
    assert!(
        !is_alive(&read(&pid_file)),
        "the child exits before the operation finishes"
    );
}

#[tokio::test]
async fn dropping_the_future_kills_the_script() {
    let fixture = Fixture::new(Recorder::default());
    let pid_file = fixture.path("pid");
    // The subshell represents a program that the script runs. It must also be killed.
    let script = format!("(echo $BASHPID; exec sleep 300) > {} ; echo done", pid_file.display());
    let inputs = json!({"script_source": script, "process": {"command_prefix": "bash"}});
    {
        let services: Arc<dyn OperationServices> = fixture.recorder.clone();
        let run = fixture.runner.run(call(inputs), services, Shutdown::never());
        tokio::pin!(run);
        tokio::select! {
            outcome = &mut run => panic!("ended early: {outcome:?}"),
            () = wait_until_async("the script to start", || !read(&pid_file).is_empty()) => {}
        }
        // The future is dropped here, as if the caller had been cancelled.
    }
    let pid = read(&pid_file);
    wait_until_async("the script to exit", || !is_alive(&pid)).await;
}

#[tokio::test]
async fn python_scripts_run_as_processes() {
    let files = BTreeMap::from([(
        "a.py".to_owned(),
        "import os, subprocess\nsubprocess.check_call(['ctx', 'returns', 'python ' + os.environ['x']])\n".to_owned(),
    )]);
    let fixture = Fixture::new(Recorder {
        files,
        ..Recorder::default()
    });
    let outcome = fixture
        .run_call(call(json!({"script_path": "a.py", "x": "works"})), Shutdown::never())
        .await;
    assert_eq!(outcome, Outcome::Succeeded(json!("python works")));
}

#[tokio::test]
async fn process_options_are_applied() {
    let fixture = Fixture::new(Recorder::default());
    let inputs = json!({
        "script_source": "pwd; echo \"$1-$2\" >&2; echo [$CTX_SOCKET_URL]",
        "process": {
            "cwd": "/",
            "args": ["a", "'b c'"],
            "command_prefix": "bash",
            "stderr_to_stdout": true,
            "ctx_proxy_type": "none",
        },
    });
    assert_eq!(
        fixture.run_call(call(inputs), Shutdown::never()).await,
        Outcome::Succeeded(Value::Null)
    );
    for line in ["info <out> /", "info <out> a-b c", "info <out> []"] {
        assert!(
            fixture.recorder.has_line(line),
            "{line} in {:?}",
            fixture.recorder.lines.lock()
        );
    }
    let mut other = call(json!({}));
    other.context.task_name = "my_plugin.tasks.create".into();
    let error = failure(fixture.run_call(other, Shutdown::never()).await);
    assert_eq!(error.message, "these tests run scripts only");
}

/// The environment variable that names the directory for [`a_worker`].
const WORKER_DIR_VARIABLE: &str = "CONCLAVE_TEST_WORKER";

/// The worker process that the next test kills; it is not a test itself. It keeps starting scripts whose children
/// leave their process group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "another test runs this as its child process"]
async fn a_worker() {
    let dir = std::env::var(WORKER_DIR_VARIABLE).unwrap();
    let runner = Dispatcher::new(
        execution_environment_options(dir.as_ref(), |_| {}),
        python(dir.as_ref()),
    )
    .unwrap();
    let operations = (0..8).map(|_| async {
        loop {
            let script = "setsid sleep 300 & (sleep 300 &); wait";
            let inputs = json!({"script_source": script, "process": {"env": {"MARK": dir}}});
            let mut operation = call(inputs);
            operation.context.timeout = Some(0.05);
            let services: Arc<dyn OperationServices> = Arc::new(Recorder::default());
            runner.run(operation, services, Shutdown::never()).await;
        }
    });
    futures::future::join_all(operations).await;
}

#[tokio::test]
async fn killing_the_worker_kills_unfinished_operations() {
    let count = |file: &str, mark: &str| {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let texts = processes.filter_map(|process| std::fs::read(process.path().join(file)).ok());
        let has_mark = |text: &Vec<u8>| String::from_utf8_lossy(text).contains(mark);
        texts.filter(has_mark).count()
    };
    for round in 0..40 {
        let dir = create_test_root();
        let path = dir.path().to_str().unwrap();
        let scripts = || count("environ", &format!("MARK={path}"));
        // A live supervisor may still start a script that was already requested, and then kills it.
        let supervisors = || count("cmdline", path);
        let mut worker = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "scripts::a_worker"])
            .env(WORKER_DIR_VARIABLE, path)
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap();
        wait_until_async("the first script to start", || scripts() > 0 && supervisors() > 0).await;
        // Each round kills the worker at a different moment, because the test looks for races.
        tokio::time::sleep(Duration::from_millis(round * 7)).await;
        worker.kill().unwrap();
        worker.wait().unwrap();
        // During `exec`, a process briefly matches neither count. An orphaned script would still outlast the wait.
        wait_until_async("all supervisors and scripts to exit", || supervisors() + scripts() == 0).await;
    }
}
