//! Dispatches each operation to the Python runner or the script runner.

use std::sync::Arc;

use conclave_runtime::Shutdown;
use serde_json::{Map, Value};

use crate::api::ManagerApi;
use crate::call::OperationCall;
use crate::directories::{Directories, DirectoryName};
use crate::disk_limit::DiskLimit;
use crate::execution_environment::{ExecutionEnvironment, ExecutionEnvironmentError, ExecutionEnvironmentOptions};
use crate::fetch::is_url;
use crate::outcome::{ErrorKind, OperationError, Outcome};
use crate::python::{PythonOptions, PythonRunner, WorkflowChannels};
use crate::script_language::{is_python, mentions_cloudify};
use crate::scripts::ScriptRunner;
use crate::services::{OperationServices, Origin};

/// The task name of script operations.
pub const SCRIPT_TASK: &str = "script_runner.tasks.run";
const FILE_SCHEME: &str = "file://";

/// The runner that is selected for an operation.
enum Runner {
    Python,
    Process,
}

/// Runs any number of operations concurrently. Cheap to clone.
#[derive(Clone)]
pub struct Dispatcher {
    scripts: ScriptRunner,
    python: PythonRunner,
    execution_environment: Arc<ExecutionEnvironment>,
    disk_limit: Option<Arc<DiskLimit>>,
}

impl Dispatcher {
    /// Prepares the working directory and the runners.
    ///
    /// # Errors
    /// Fails if the working directory or the `ctx` command cannot be set up.
    pub fn new(options: ExecutionEnvironmentOptions, python: PythonOptions) -> Result<Self, ExecutionEnvironmentError> {
        let execution_environment = Arc::new(ExecutionEnvironment::prepare(options)?);
        let api = ManagerApi::new(python.api.clone());
        let root = execution_environment.directories().root().to_owned();
        Ok(Self {
            disk_limit: execution_environment
                .sandboxes()
                .limits()
                .map(|limits| Arc::new(DiskLimit::new(root, limits.disk))),
            execution_environment: Arc::clone(&execution_environment),
            scripts: ScriptRunner::new(Arc::clone(&execution_environment), api),
            python: PythonRunner::new(execution_environment, python)?,
        })
    }

    /// Returns the directories that operations run in.
    pub fn directories(&self) -> Arc<Directories> {
        Arc::clone(self.execution_environment.directories())
    }

    /// Runs one attempt at an operation until it finishes, times out or is cancelled through `shutdown`.
    pub async fn run(&self, call: OperationCall, services: Arc<dyn OperationServices>, shutdown: Shutdown) -> Outcome {
        let name = DirectoryName::of_deployment(&call.context);
        let is_uninstall = call.context.is_uninstall();
        self.run_with_limits(name.tenant(), is_uninstall, &shutdown, |shutdown| {
            self.dispatch(call, services, shutdown)
        })
        .await
    }

    /// Loads the tenant's account and runs `work`. If that fails while the tenant is out of memory, the error says so.
    async fn run_with_limits<F: Future<Output = Outcome>>(
        &self,
        tenant: &str,
        is_uninstall: bool,
        shutdown: &Shutdown,
        work: impl FnOnce(Shutdown) -> F,
    ) -> Outcome {
        let sandboxes = self.execution_environment.sandboxes();
        let memory = match sandboxes.accounts().load(tenant).await {
            Ok(account) => sandboxes.watch_memory(&account),
            Err(error) => return Outcome::Failed(OperationError::recoverable(error.to_string())),
        };
        let mut outcome = self.run_with_disk_limit(tenant, is_uninstall, shutdown, work).await;
        if let Outcome::Failed(error) = &mut outcome
            && error.kind != ErrorKind::Retry
            && let Some(explanation) = memory.and_then(|memory| memory.explanation())
        {
            error.append(&explanation);
        }
        outcome
    }

    /// Runs `work`, and stops it if the tenant exceeds its disk limit.
    async fn run_with_disk_limit<F: Future<Output = Outcome>>(
        &self,
        tenant: &str,
        is_uninstall: bool,
        shutdown: &Shutdown,
        work: impl FnOnce(Shutdown) -> F,
    ) -> Outcome {
        let Some(limit) = &self.disk_limit else {
            return work(shutdown.clone()).await;
        };
        if !is_uninstall && let Err(error) = limit.check(tenant).await {
            return Outcome::Failed(error);
        }
        let stop = shutdown.child();
        let mut running = std::pin::pin!(work(stop.signal()));
        tokio::select! {
            outcome = &mut running => outcome,
            error = limit.exceeded(tenant, is_uninstall) => {
                stop.fire();
                running.await;
                Outcome::Failed(error)
            }
        }
    }

    async fn dispatch(&self, call: OperationCall, services: Arc<dyn OperationServices>, shutdown: Shutdown) -> Outcome {
        match shutdown.run_until(self.select_runner(call, &*services)).await {
            None => Outcome::Cancelled,
            Some(Err(error)) => Outcome::Failed(error),
            Some(Ok((Runner::Python, call))) => self.python.run(call, services, shutdown).await,
            Some(Ok((Runner::Process, call))) => self.scripts.run(call, services, shutdown).await,
        }
    }

    /// Reads a local file with the working directory and permissions of a script in this context.
    ///
    /// # Errors
    /// Fails if such a script could not read the file.
    pub async fn read_file(&self, context: &crate::OperationContext, path: &str) -> std::io::Result<Vec<u8>> {
        self.scripts.read_file(context, path).await
    }

    /// Runs a trivial process the way an operation's script is run.
    ///
    /// # Errors
    /// Fails if the process cannot be started or does not succeed.
    pub async fn probe(&self) -> std::io::Result<()> {
        self.scripts.probe().await
    }

    /// Runs the code of a plugin workflow until it finishes or is cancelled through `shutdown`. The owner of the other
    /// ends of `channels` runs the workflow's operations.
    pub async fn run_workflow(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        channels: WorkflowChannels,
        shutdown: Shutdown,
    ) -> Outcome {
        let name = DirectoryName::of_deployment(&call.context);
        let is_uninstall = call.context.is_uninstall();
        let run = |shutdown| self.python.run_workflow(call, services, channels, shutdown);
        self.run_with_limits(name.tenant(), is_uninstall, &shutdown, run).await
    }

    /// Selects the runner. Plugin functions and Python scripts that use Cloudify's library go to the Python runner.
    /// Every other script runs as a plain process.
    async fn select_runner(
        &self,
        mut call: OperationCall,
        services: &dyn OperationServices,
    ) -> Result<(Runner, OperationCall), OperationError> {
        if call.context.task_name != SCRIPT_TASK {
            return Ok((Runner::Python, call));
        }
        if !is_python(&call.inputs) {
            return Ok((Runner::Process, call));
        }
        let text = |name: &str| call.inputs.get(name).and_then(Value::as_str).map(str::to_owned);
        let uses_library = match (text("script_source"), text("script_path")) {
            (Some(source), _) => mentions_cloudify(source.as_bytes()),
            (None, Some(path)) if is_url(&path) => {
                let script = self.scripts.fetch(&call, &path).await?;
                let uses_library = mentions_cloudify(&script);
                inline_script(&mut call.inputs, &script);
                uses_library
            }
            // If the script cannot be read, the script runner reports the error.
            (None, Some(path)) if path.starts_with(FILE_SCHEME) => {
                let script = self.read_file(&call.context, &path[FILE_SCHEME.len()..]).await;
                script.is_ok_and(|script| imports_cloudify(&script))
            }
            (None, Some(path)) => {
                let script = services.resource(&path, Origin::Script).await;
                script.is_ok_and(|script| mentions_cloudify(&script))
            }
            (None, None) => false,
        };
        let runner = if uses_library { Runner::Python } else { Runner::Process };
        Ok((runner, call))
    }
}

/// Returns whether a script imports Cloudify's library. A local script that only mentions it, as in the path
/// `/opt/cloudify`, keeps the machine's interpreter and packages.
fn imports_cloudify(script: &[u8]) -> bool {
    String::from_utf8_lossy(script).lines().any(|line| {
        let mut words = line.trim_start().split([' ', '.', ',']);
        matches!(words.next(), Some("from" | "import")) && words.next() == Some("cloudify")
    })
}

/// Replaces the URL of a Python script in the inputs with its downloaded source.
fn inline_script(inputs: &mut Map<String, Value>, script: &[u8]) {
    inputs.retain(|name, _| name != "script_path" && name != "ssl_cert_content");
    inputs.insert("script_source".into(), String::from_utf8_lossy(script).into());
    let process = inputs.entry("process").or_insert(Value::Null);
    if process.is_null() {
        *process = Value::Object(Map::new());
    }
    if let Some(process) = process.as_object_mut() {
        process.insert("eval_python".into(), true.into());
    }
}
