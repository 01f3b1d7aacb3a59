//! Runs scripts: fetches a script, runs it with a `ctx` server, and determines its outcome.

mod idle_pool;
mod inputs;
mod output;
mod process;
pub(crate) mod supervisor;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Shutdown;
use futures::future::BoxFuture;
use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use crate::api::ManagerApi;
use crate::call::{OperationCall, OperationContext};
use crate::ctx::{CtxModel, DeclaredOutcome};
use crate::directories::DirectoryName;
use crate::execution_environment::ExecutionEnvironment;
use crate::external::ExternalAccess;
use crate::fetch::{self, is_url};
use crate::outcome::{ErrorKind, OperationError, Outcome};
use crate::proxy::Proxy;
use crate::sandbox::DEFAULT_TENANT;
use crate::services::{OperationServices, Origin, ServiceError};
use crate::session::Session;
use crate::termination::is_machine_shutting_down;
use crate::{context, files};
use inputs::{ScriptInputs, ScriptSource};
pub use output::CUT_MARKER;
use output::{Tail, consume};
use process::{RunningProcess, ScriptExit, ScriptWatcher, Spawner};
use supervisor::ScriptSpec;

/// Interval between the "Waiting for process" lines in the execution log.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(20);

/// Runs any number of scripts concurrently. Cheap to clone.
///
/// A script is killed when its operation is cancelled or times out, when the future of [`ScriptRunner::run`] is
/// dropped, and when this process dies for any reason. If a script exits on its own, its background processes keep
/// running.
#[derive(Clone)]
pub(crate) struct ScriptRunner {
    inner: Arc<Inner>,
}

struct Inner {
    execution_environment: Arc<ExecutionEnvironment>,
    api: Arc<ManagerApi>,
    spawner: Spawner,
}

/// The reason why a process stopped.
#[derive(Debug, PartialEq)]
enum ExitReason {
    Exited(i32),
    TimedOut,
    Cancelled,
}

/// A finished process, with the tails of its outputs.
struct Finished {
    exit_reason: ExitReason,
    stdout: String,
    stderr: String,
}

/// The reason why an operation has no result.
enum Stopped {
    Error(OperationError),
    Cancelled,
}

impl From<OperationError> for Stopped {
    fn from(error: OperationError) -> Self {
        Self::Error(error)
    }
}

impl ScriptRunner {
    pub(crate) fn new(execution_environment: Arc<ExecutionEnvironment>, api: ManagerApi) -> Self {
        let spawner = Spawner::new(Arc::clone(&execution_environment));
        Self {
            inner: Arc::new(Inner {
                execution_environment,
                api: Arc::new(api),
                spawner,
            }),
        }
    }

    /// Downloads the script at a URL.
    pub(crate) async fn fetch(&self, call: &OperationCall, url: &str) -> Result<Vec<u8>, OperationError> {
        self.inner.fetch(call, url).await
    }

    /// Reads a local file with the permissions of a script.
    pub(crate) async fn read_file(&self, context: &OperationContext, path: &str) -> std::io::Result<Vec<u8>> {
        let home = self.inner.execution_environment.deployment_directory(context)?;
        files::read(
            &self.inner.execution_environment.sandbox(context)?,
            &home.join(path.trim_start_matches("~/")),
        )
        .await
    }

    pub(crate) async fn probe(&self) -> std::io::Result<()> {
        crate::check_scripts_can_run(self.inner.execution_environment.directories().root())?;
        let sandboxes = self.inner.execution_environment.sandboxes();
        let sandbox = sandboxes.sandbox(DEFAULT_TENANT, Vec::new(), Vec::new())?;
        files::read(&sandbox, std::path::Path::new("/dev/null")).await.map(drop)
    }

    /// Runs one attempt at an operation until it finishes, times out or is cancelled through `shutdown`.
    pub(crate) async fn run(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        shutdown: Shutdown,
    ) -> Outcome {
        match self.inner.run_script(call, services, &shutdown).await {
            Ok(result) => Outcome::Succeeded(result),
            Err(Stopped::Error(error)) => Outcome::Failed(error),
            Err(Stopped::Cancelled) => Outcome::Cancelled,
        }
    }
}

impl Inner {
    async fn run_script(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        shutdown: &Shutdown,
    ) -> Result<Value, Stopped> {
        let inputs = ScriptInputs::parse(&call.inputs)?;
        let context = call.context.clone();
        let directory = self
            .execution_environment
            .deployment_directory(&context)
            .map_err(|error| local_error(&error))?;
        let sandbox = self
            .execution_environment
            .sandbox(&context)
            .map_err(|error| local_error(&error))?;
        let deployment = DirectoryName::of_deployment(&context);
        let mut call = call;
        call.context.fields = context::fields(&call, &Map::new(), &self.api.access().hosts(), self.api.access().port);
        let external = ExternalAccess {
            services: Arc::clone(&services),
            api: Arc::clone(&self.api),
            sandbox: sandbox.clone(),
            work_dir: directory.clone(),
            resources_dir: self.execution_environment.resources_directory(),
        };
        let content = shutdown
            .run_until(self.load_script(&inputs.source, &call, &external))
            .await
            .ok_or(Stopped::Cancelled)??;
        // Some editors add a byte order mark, which hides the `#!` from the kernel.
        let content = content
            .strip_prefix(b"\xef\xbb\xbf")
            .map(<[u8]>::to_vec)
            .unwrap_or(content);
        let content = with_unix_line_endings(content);
        let script = self.execution_environment.new_script_dir().join(inputs.file_name());
        let session = Session::new(CtxModel::new(call), external);
        let proxy = match inputs.process.ctx_proxy {
            true => Some(
                Proxy::start(Arc::clone(&session))
                    .await
                    .map_err(|error| local_error(&error))?,
            ),
            false => None,
        };
        let command = inputs.command(&script.to_string_lossy(), &content);
        let spec = ScriptSpec {
            is_plain: content.starts_with(b"#!") && Path::new(&command) == script,
            command,
            script,
            directory: inputs
                .process
                .directory
                .as_ref()
                .map_or(directory.clone(), PathBuf::from),
            environment: self.environment(&inputs, &context, &directory, proxy.as_ref()),
            home: directory,
            join_outputs: inputs.process.stderr_to_stdout,
            ids: sandbox.ids,
            file_access: sandbox.file_access,
        };
        let timeout = context.timeout.map(Duration::from_secs_f64);
        let command = spec.command.clone();
        let run_result = match self.spawner.spawn(deployment.tenant(), &spec, content.into()).await {
            Ok(process) => Self::supervise(process, &command, &inputs, &*services, timeout, shutdown).await,
            Err(error) => {
                let directory = spec.directory.display();
                Err(OperationError::recoverable(format!(
                    "the script can't be started in {directory}: {error}"
                )))
            }
        };
        // Runtime properties are saved even after a cancellation, because the resources that a script created can only
        // be removed if they are recorded.
        let (declared, written) = session.finish().await;
        let outcome = match &run_result {
            Err(error) => Err(error.clone()),
            Ok((finished, _)) => match finished.exit_reason {
                ExitReason::Cancelled => Ok(Value::Null),
                ExitReason::TimedOut => Err(OperationError::timed_out(&context)),
                ExitReason::Exited(code) => script_result(&declared, &command, code, finished),
            },
        };
        let outcome = combine_with_write_result(outcome, written, &*services).await;
        if let Some(proxy) = proxy {
            proxy.stop().await;
        }
        match run_result {
            Ok((
                Finished {
                    exit_reason: ExitReason::Cancelled,
                    ..
                },
                _,
            )) => Err(Stopped::Cancelled),
            Ok((_, Some(process))) => {
                self.spawner.release(process).await;
                outcome.map_err(Stopped::Error)
            }
            _ => outcome.map_err(Stopped::Error),
        }
    }

    /// Returns the script's content.
    async fn load_script(
        &self,
        source: &ScriptSource,
        call: &OperationCall,
        external: &ExternalAccess,
    ) -> Result<Vec<u8>, OperationError> {
        let path = match source {
            ScriptSource::Inline(text) => return Ok(text.clone().into_bytes()),
            ScriptSource::Path(path) if is_url(path) => return self.fetch(call, path).await,
            ScriptSource::Path(path) => path,
        };
        if let Some(local) = path.strip_prefix("file://") {
            return files::read(&external.sandbox, Path::new(local))
                .await
                .map_err(|error| OperationError::non_recoverable(format!("the script {path} can't be read: {error}")));
        }
        external
            .resource(call, path, Origin::Script)
            .await
            .map_err(|error| match error {
                ServiceError::NotFound(_) => OperationError::non_recoverable(format!(
                    "the script {path} was not found: neither the blueprint nor the deployment has such a file"
                )),
                error => OperationError::recoverable(format!("failed to download the script {path}: {error}")),
            })
    }

    async fn fetch(&self, call: &OperationCall, url: &str) -> Result<Vec<u8>, OperationError> {
        let home = self.execution_environment.deployment_directory(&call.context);
        let home = home.map_err(|error| local_error(&error))?;
        let sandbox = self
            .execution_environment
            .sandbox(&call.context)
            .map_err(|error| local_error(&error))?;
        let environment = self
            .execution_environment
            .environment(&call.context, &home, &BTreeMap::new());
        let certificates = call.inputs.get("ssl_cert_content").and_then(Value::as_str);
        let certificates = certificates.filter(|text| !text.is_empty()).map(str::to_owned);
        fetch::fetch(&sandbox, environment, url, certificates, call.context.insecure_hosts()).await
    }

    fn environment(
        &self,
        inputs: &ScriptInputs,
        context: &OperationContext,
        home: &Path,
        proxy: Option<&Proxy>,
    ) -> BTreeMap<String, String> {
        let mut overrides = inputs.environment.clone();
        overrides.insert(
            "CTX_SOCKET_URL".into(),
            proxy.map(|proxy| proxy.url.clone()).unwrap_or_default(),
        );
        let mut variables = self.execution_environment.environment(context, home, &overrides);
        crate::no_proxy::bypass_proxy(&mut variables, &self.api.access().hosts());
        variables
    }

    /// Waits for the script to finish and logs its output. If the script exited on its own, also returns the process
    /// handle, which still owns any background processes.
    async fn supervise(
        mut process: RunningProcess,
        command: &str,
        inputs: &ScriptInputs,
        services: &dyn OperationServices,
        timeout: Option<Duration>,
        shutdown: &Shutdown,
    ) -> Result<(Finished, Option<RunningProcess>), OperationError> {
        let id = process.id();
        if let Some(processes) = services.processes() {
            processes.started(id, None);
        }
        let exited = CancellationToken::new();
        let log_stdout = inputs.process.log_stdout;
        let log_stderr = inputs.process.log_stderr;
        let (stdout, stderr, script) = process.parts();
        let outputs = futures::future::join(
            consume(stdout, &exited, line_logger(services, log_stdout.then_some("<out>"))),
            consume(stderr, &exited, line_logger(services, log_stderr.then_some("<err>"))),
        );
        let watched = async {
            let exit_reason = watch(id, script, services, timeout, shutdown).await;
            exited.cancel();
            exit_reason
        };
        let (exit_reason, (stdout, stderr)) = futures::future::join(watched, outputs).await;
        let exit_reason = exit_reason.map_err(|error| local_error(&error))?;
        let process = if let ExitReason::Exited(code) = &exit_reason {
            let text = format!("Execution done (PID={id}, return_code={code}): {command}");
            services.log("info", &text).await;
            Some(process)
        } else {
            process.kill().await;
            None
        };
        let finished = Finished {
            exit_reason,
            stdout: Tail::into_text(stdout),
            stderr: Tail::into_text(stderr),
        };
        Ok((finished, process))
    }
}

/// Returns a callback that logs lines with a prefix. Without a prefix, it discards them.
fn line_logger<'s>(
    services: &'s dyn OperationServices,
    prefix: Option<&'static str>,
) -> impl FnMut(String) -> BoxFuture<'s, ()> {
    move |line| {
        Box::pin(async move {
            if let Some(prefix) = prefix {
                services.log("info", &format!("{prefix} {line}")).await;
            }
        })
    }
}

/// Waits for the script to exit, and sends it `SIGTERM` on timeout or cancellation.
async fn watch(
    id: i32,
    mut script: ScriptWatcher<'_>,
    services: &dyn OperationServices,
    timeout: Option<Duration>,
    shutdown: &Shutdown,
) -> std::io::Result<ExitReason> {
    // Logging can block on back-pressure, so it runs concurrently with the wait instead of before it.
    let progress_logs = async {
        services.log("info", &format!("Process created, PID: {id}")).await;
        loop {
            tokio::time::sleep(PROGRESS_LOG_INTERVAL).await;
            services
                .log("info", &format!("Waiting for process {id} to end..."))
                .await;
        }
    };
    let deadline = async {
        match timeout {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    let exit_reason = tokio::select! {
        biased;
        () = shutdown.requested() => ExitReason::Cancelled,
        exit = script.wait() => return exit_reason_of(exit, shutdown).await,
        () = deadline => ExitReason::TimedOut,
        () = progress_logs => ExitReason::Cancelled,
    };
    script.terminate().await;
    Ok(exit_reason)
}

async fn exit_reason_of(exit: std::io::Result<ScriptExit>, shutdown: &Shutdown) -> std::io::Result<ExitReason> {
    let exit = exit?;
    if exit.is_signalled && is_machine_shutting_down(shutdown).await {
        return Ok(ExitReason::Cancelled);
    }
    Ok(ExitReason::Exited(exit.code))
}

/// Determines the result from the exit code and the outcome that the script declared.
fn script_result(
    declared: &DeclaredOutcome,
    command: &str,
    code: i32,
    finished: &Finished,
) -> Result<Value, OperationError> {
    if let Some(error) = CtxModel::declared_error(declared) {
        return Err(error.conclusive());
    }
    if code != 0 {
        let mut message = format!("command: {command}, exit_code: {code}");
        for (name, text) in [("stdout", &finished.stdout), ("stderr", &finished.stderr)] {
            if !text.is_empty() {
                message.push_str(&format!(", {name}: {text}"));
            }
        }
        return Err(OperationError::new(
            ErrorKind::Recoverable,
            crate::outcome::SCRIPT_FAILURE,
            message,
        ));
    }
    Ok(match declared {
        DeclaredOutcome::Returned(value) => value.clone(),
        _ => Value::Null,
    })
}

/// Fails a successful operation if its runtime properties could not be stored. If both failed, returns the operation's
/// error and logs the other.
async fn combine_with_write_result(
    result: Result<Value, OperationError>,
    written: Result<(), ServiceError>,
    services: &dyn OperationServices,
) -> Result<Value, OperationError> {
    let Err(reason) = written else { return result };
    let message = format!("runtime properties could not be stored: {reason}");
    if result.is_err() {
        services.log("error", &message).await;
        return result;
    }
    Err(OperationError::recoverable(message))
}

/// Converts the line endings of a script that was saved on Windows. The kernel and shells would treat the carriage
/// returns as part of each line. A script with binary content, such as an appended archive, is left alone.
fn with_unix_line_endings(content: Vec<u8>) -> Vec<u8> {
    if content.contains(&0) {
        return content;
    }
    let lines = content.split_inclusive(|byte| *byte == b'\n');
    lines
        .flat_map(|line| line.strip_suffix(b"\r\n").map_or([line, b""], |text| [text, b"\n"]))
        .flatten()
        .copied()
        .collect()
}

/// Wraps an error of this machine rather than of the script. It is recoverable, because a retry may succeed.
fn local_error(error: &std::io::Error) -> OperationError {
    OperationError::recoverable(format!("failed to run the operation on this machine: {error}"))
}
