//! Runs scripts: fetches one, runs it with a `ctx` beside it, and judges how it ended.

mod inputs;
pub(crate) mod minder;
mod output;
mod process;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::Shutdown;
use futures::future::BoxFuture;
use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use crate::api::ManagerApi;
use crate::call::{OperationCall, OperationContext};
use crate::context;
use crate::ctx::{CtxModel, Verdict};
use crate::fetch::{self, is_address};
use crate::files;
use crate::outcome::{ErrorKind, OperationError, Outcome};
use crate::outside::Outside;
use crate::proxy::Proxy;
use crate::services::{OperationServices, Origin, ServiceError};
use crate::session::Session;
use crate::workplace::Workplace;
use inputs::{ScriptInputs, ScriptSource};
use minder::Assignment;
use output::{Tail, consume};
use process::{RunningProcess, Spawner, Watch};

/// How often a long run is mentioned in its log.
const REMINDER: Duration = Duration::from_secs(20);

/// Runs scripts, any number at a time. A cheap handle.
///
/// Scripts die with their operation: with its cancel, its timeout, the drop of the future of [`ScriptRunner::run`], and with
/// this process, however it ends. Background processes of a script that ended by itself are left alone.
#[derive(Clone)]
pub(crate) struct ScriptRunner {
    inner: Arc<Inner>,
}

struct Inner {
    workplace: Arc<Workplace>,
    api: Arc<ManagerApi>,
    spawner: Spawner,
}

/// How a process ended.
#[derive(Debug, PartialEq)]
enum Ending {
    Exited(i32),
    TimedOut,
    Cancelled,
}

/// A process that has ended, with the ends of its outputs.
struct Finished {
    ending: Ending,
    stdout: String,
    stderr: String,
}

/// Why there is no result: an error, or no interest any more.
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
    pub(crate) fn new(workplace: Arc<Workplace>, api: ManagerApi) -> Self {
        let spawner = Spawner::new(Arc::clone(&workplace));
        Self {
            inner: Arc::new(Inner {
                workplace,
                api: Arc::new(api),
                spawner,
            }),
        }
    }

    /// The script at an address.
    pub(crate) async fn fetch(&self, call: &OperationCall, url: &str) -> Result<Vec<u8>, OperationError> {
        self.inner.fetch(call, url).await
    }

    /// A file of this machine, read with the rights of a script.
    pub(crate) async fn read_file(&self, context: &OperationContext, path: &str) -> std::io::Result<Vec<u8>> {
        let home = self.inner.workplace.deployment_directory(context)?;
        files::read(
            &self.inner.workplace.actor(context)?,
            &home.join(path.trim_start_matches("~/")),
        )
        .await
    }

    /// Runs one attempt at an operation until its end, its timeout, or until `shutdown` asks for its end.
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
            .workplace
            .deployment_directory(&context)
            .map_err(|error| local_failure(&error))?;
        let actor = self.workplace.actor(&context).map_err(|error| local_failure(&error))?;
        let mut call = call;
        call.context.fields = context::fields(&call, &Map::new(), &self.api.access().hosts(), self.api.access().port);
        let outside = Outside {
            services: Arc::clone(&services),
            api: Arc::clone(&self.api),
            actor: actor.clone(),
            home: directory.clone(),
        };
        let content = shutdown
            .run_until(self.script(&inputs.source, &call, &outside))
            .await
            .ok_or(Stopped::Cancelled)??;
        // Some editors put a byte order mark before the text, which hides its `#!` from the kernel.
        let content = content
            .strip_prefix(b"\xef\xbb\xbf")
            .map(<[u8]>::to_vec)
            .unwrap_or(content);
        refuse_dos_line_ends(&inputs.file_name(), &content)?;
        let script = self.workplace.new_folder().join(inputs.file_name());
        let session = Session::new(CtxModel::new(call), outside);
        let proxy = match inputs.process.ctx_proxy {
            true => Some(
                Proxy::start(Arc::clone(&session))
                    .await
                    .map_err(|error| local_failure(&error))?,
            ),
            false => None,
        };
        let command = inputs.command(&script.to_string_lossy(), &content);
        let assignment = Assignment {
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
            ids: actor.account.ids(),
            reach: actor.reach,
        };
        let timeout = context.timeout.map(Duration::from_secs_f64);
        let command = assignment.command.clone();
        let ran = self
            .run_process(assignment, content.into(), &inputs, &*services, timeout, shutdown)
            .await;
        // Also after a cancel: what a script has made and noted can only be removed by who knows of it.
        let (verdict, written) = session.end().await;
        let outcome = match &ran {
            Err(error) => Err(error.clone()),
            Ok((finished, _)) => match finished.ending {
                Ending::Cancelled => Ok(Value::Null),
                Ending::TimedOut => Err(OperationError::timed_out(&context)),
                Ending::Exited(code) => judge(&verdict, &command, code, finished),
            },
        };
        let outcome = settle(outcome, written, &*services).await;
        if let Some(proxy) = proxy {
            proxy.stop().await;
        }
        match ran {
            Ok((
                Finished {
                    ending: Ending::Cancelled,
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

    /// The script's text.
    async fn script(
        &self,
        source: &ScriptSource,
        call: &OperationCall,
        outside: &Outside,
    ) -> Result<Vec<u8>, OperationError> {
        let path = match source {
            ScriptSource::Inline(text) => return Ok(text.clone().into_bytes()),
            ScriptSource::Path(path) if is_address(path) => return self.fetch(call, path).await,
            ScriptSource::Path(path) => path,
        };
        if let Some(local) = path.strip_prefix("file://") {
            return files::read(&outside.actor, Path::new(local))
                .await
                .map_err(|error| OperationError::non_recoverable(format!("the script {path} can't be read: {error}")));
        }
        outside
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
        let home = self.workplace.deployment_directory(&call.context);
        let home = home.map_err(|error| local_failure(&error))?;
        let actor = self
            .workplace
            .actor(&call.context)
            .map_err(|error| local_failure(&error))?;
        let environment = self.workplace.environment(&call.context, &home, &BTreeMap::new());
        let certificates = call.inputs.get("ssl_cert_content").and_then(Value::as_str);
        let certificates = certificates.filter(|text| !text.is_empty()).map(str::to_owned);
        fetch::fetch(&self.workplace, &actor, &environment, url, certificates).await
    }

    fn environment(
        &self,
        inputs: &ScriptInputs,
        context: &OperationContext,
        home: &Path,
        proxy: Option<&Proxy>,
    ) -> BTreeMap<String, String> {
        let mut own = inputs.environment.clone();
        own.insert(
            "CTX_SOCKET_URL".into(),
            proxy.map(|proxy| proxy.url.clone()).unwrap_or_default(),
        );
        self.workplace.environment(context, home, &own)
    }

    /// Runs the script to its end. The process is there still if it ended by itself: with what it left running.
    async fn run_process(
        &self,
        assignment: Assignment,
        content: Bytes,
        inputs: &ScriptInputs,
        services: &dyn OperationServices,
        timeout: Option<Duration>,
        shutdown: &Shutdown,
    ) -> Result<(Finished, Option<RunningProcess>), OperationError> {
        let (directory, command) = (assignment.directory.clone(), assignment.command.clone());
        let mut process = self.spawner.spawn(assignment, content).await.map_err(|error| {
            let directory = directory.display();
            OperationError::recoverable(format!("the script can't be started in {directory}: {error}"))
        })?;
        let id = process.id();
        let ended = CancellationToken::new();
        let (log_stdout, log_stderr) = (inputs.process.log_stdout, inputs.process.log_stderr);
        let (stdout, stderr, script) = process.parts();
        let outputs = futures::future::join(
            consume(stdout, &ended, line_logger(services, log_stdout.then_some("<out>"))),
            consume(stderr, &ended, line_logger(services, log_stderr.then_some("<err>"))),
        );
        let watched = async {
            let ending = watch(id, script, services, timeout, shutdown).await;
            ended.cancel();
            ending
        };
        let (ending, (stdout, stderr)) = futures::future::join(watched, outputs).await;
        let ending = ending.map_err(|error| local_failure(&error))?;
        let process = if let Ending::Exited(code) = &ending {
            let text = format!("Execution done (PID={id}, return_code={code}): {command}");
            services.log("info", &text).await;
            Some(process)
        } else {
            process.kill().await;
            None
        };
        let finished = Finished {
            ending,
            stdout: Tail::into_text(stdout),
            stderr: Tail::into_text(stderr),
        };
        Ok((finished, process))
    }
}

/// Logs lines with a prefix; without one they are only read.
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

/// Waits for the end of the script and asks for it when it is time.
async fn watch(
    id: i32,
    mut script: Watch<'_>,
    services: &dyn OperationServices,
    timeout: Option<Duration>,
    shutdown: &Shutdown,
) -> std::io::Result<Ending> {
    // These wait for log lines to be taken, so they run beside the watching, never before it.
    let reminders = async {
        services.log("info", &format!("Process created, PID: {id}")).await;
        loop {
            tokio::time::sleep(REMINDER).await;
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
    let ending = tokio::select! {
        biased;
        () = shutdown.requested() => Ending::Cancelled,
        code = script.wait() => return Ok(Ending::Exited(code?)),
        () = deadline => Ending::TimedOut,
        () = reminders => Ending::Cancelled,
    };
    script.end().await;
    Ok(ending)
}

/// What the end of the process means, given what the script said about it.
fn judge(verdict: &Verdict, command: &str, code: i32, finished: &Finished) -> Result<Value, OperationError> {
    if let Some(error) = CtxModel::verdict_error(verdict) {
        return Err(error);
    }
    if code != 0 {
        let mut message = format!("command: {command}, exit_code: {code}");
        for (name, text) in [("stdout", &finished.stdout), ("stderr", &finished.stderr)] {
            if !text.is_empty() {
                message.push_str(&format!(", {name}: {text}"));
            }
        }
        return Err(OperationError::new(ErrorKind::Recoverable, "ProcessException", message));
    }
    Ok(match verdict {
        Verdict::Returned(value) => value.clone(),
        _ => Value::Null,
    })
}

/// An outcome is only good when the runtime properties have been stored; the first error is the one that is reported.
async fn settle(
    judged: Result<Value, OperationError>,
    written: Result<(), ServiceError>,
    services: &dyn OperationServices,
) -> Result<Value, OperationError> {
    let Err(reason) = written else { return judged };
    let message = format!("runtime properties could not be stored: {reason}");
    if judged.is_err() {
        services.log("error", &message).await;
        return judged;
    }
    Err(OperationError::recoverable(message))
}

/// The kernel would look for an interpreter whose name ends with the carriage return, and say that the *script* is not there.
fn refuse_dos_line_ends(name: &str, content: &[u8]) -> Result<(), OperationError> {
    let first = content.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if !first.starts_with(b"#!") || !first.ends_with(b"\r") {
        return Ok(());
    }
    let interpreter = String::from_utf8_lossy(first).trim_end().to_owned();
    Err(OperationError::non_recoverable(format!(
        "the script {name} has Windows line endings after {interpreter:?}: save it with Unix line endings"
    )))
}

/// This machine's trouble, not the script's: another attempt may succeed.
fn local_failure(error: &std::io::Error) -> OperationError {
    OperationError::recoverable(format!("failed to run the operation on this machine: {error}"))
}
