//! Runs plugin functions and Python scripts through the `cloudify.dispatch` module of their Python environment.
//!
//! `server` runs a function, and `exit_result` interprets its exit code and output. Workflow code submits operations to
//! the manager through `workflow_link`. Operations reach their worker through `operation_link`.

mod exit_result;
mod operation_link;
mod server;
mod workflow_link;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_net::ApiAccess;
use conclave_runtime::durable::{self, Durability, FileOptions};
use conclave_runtime::{Shutdown, Tasks};
use parking_lot::Mutex;
use serde_json::Value;

use crate::call::{OperationCall, OperationContext, Subject};
use crate::context;
use crate::directories::{DirectoryName, TEMP_DIR, create_dir_with_mode};
use crate::environment::Environments;
use crate::execution_environment::{ExecutionEnvironment, ExecutionEnvironmentError};
use crate::outcome::{OperationError, Outcome};
use crate::services::OperationServices;
use crate::termination::{SHUTDOWN_SIGNALS, is_machine_shutting_down};
use server::{ForkRequest, ForkServerPool, ForkedProcess, ProcessExit, ServerError, ServerSpec};
use workflow_link::Link;

pub use workflow_link::{SubmittedOperation, WorkflowChannels, WorkflowMessage};

/// The environment variable that gives a workflow process the address of this manager.
const LINK_VARIABLE: &str = "CONCLAVE_WORKFLOW";
/// The environment variable that gives an operation the address of its management worker.
const WORKER_VARIABLE: &str = "CONCLAVE_WORKER";
/// The file with the CA certificates that verify the manager.
const CERTIFICATES_FILE: &str = "certificates.pem";

/// The kind of worker that runs operations.
pub enum Worker {
    /// The manager with this name.
    Manager(String),
    /// A host's agent.
    Agent,
}

/// Options for running Python code.
pub struct PythonOptions {
    /// Provides interpreters.
    pub environments: Arc<dyn Environments>,
    /// The REST API that Cloudify's library calls.
    pub api: ApiAccess,
    pub worker: Worker,
    /// A directory owned by the manager, for files that interpreters read. The accounts that run operations must be
    /// able to enter it.
    pub files: PathBuf,
    /// The task group that owns the fork servers.
    pub tasks: Tasks,
}

/// Runs operations in the Python environments of their plugins. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PythonRunner {
    inner: Arc<Inner>,
}

struct Inner {
    execution_environment: Arc<ExecutionEnvironment>,
    options: PythonOptions,
    /// The current content of the CA certificates file.
    certificates: Mutex<Arc<str>>,
    servers: ForkServerPool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FunctionKind {
    Operation,
    Workflow,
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

macro_rules! sources {
    ($($path:literal)*) => {
        &[$((concat!("cloudify_types/", $path), include_str!(concat!("cloudify_types/", $path)))),*]
    };
}

/// The modules that operations can import besides [`CLOUDIFY_TYPES`], by file.
const MODULES: &[(&str, &str)] = &[
    ("cloudify_agent/__init__.py", ""),
    ("cloudify_agent/installer/script.py", include_str!("agent_script.py")),
    ("conclave_hook.py", include_str!("conclave_hook.py")),
    ("conclave_worker.py", include_str!("conclave_worker.py")),
    ("conclave_properties.py", include_str!("conclave_properties.py")),
    ("conclave_retries.py", include_str!("conclave_retries.py")),
    ("conclave_connections.py", include_str!("conclave_connections.py")),
    ("conclave_failover.py", include_str!("conclave_failover.py")),
];

/// The package that implements components and shared resources, by file.
const CLOUDIFY_TYPES: &[(&str, &str)] = sources! {
    "__init__.py" "_blueprints.py" "_executions.py" "_lifecycle.py" "_manager.py" "_plan.py" "_plugins.py" "_secrets.py"
    "blueprint.py" "password_secret.py" "component/__init__.py" "component/_child.py" "component/polling.py"
    "shared_resource/__init__.py" "shared_resource/constants.py" "shared_resource/execute_shared_resource_workflow.py"
    "shared_resource/operations.py"
};

impl PythonRunner {
    /// Creates the runner and writes the files that interpreters read.
    pub(crate) fn new(
        execution_environment: Arc<ExecutionEnvironment>,
        options: PythonOptions,
    ) -> Result<Self, ExecutionEnvironmentError> {
        let files = &options.files;
        let program = write_shared(files, "fork_server.py", include_str!("fork_server.py"))?;
        write_shared(files, "conclave_workflow.py", include_str!("conclave_workflow.py"))?;
        for (path, source) in MODULES.iter().chain(CLOUDIFY_TYPES) {
            write_shared(files, &format!("modules/{path}"), source)?;
        }
        let certificates = options.api.authorities.pem();
        write_shared(&options.files, CERTIFICATES_FILE, &certificates)?;
        let template = ServerSpec {
            python: PathBuf::new(),
            tenant: String::new(),
            program,
            directory: execution_environment.directory().to_owned(),
            environment: execution_environment.environment(
                &OperationContext::default(),
                execution_environment.directory(),
                &BTreeMap::new(),
            ),
        };
        let servers = ForkServerPool::new(template, Arc::clone(&execution_environment), options.tasks.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                execution_environment,
                options,
                certificates: Mutex::new(certificates),
                servers,
            }),
        })
    }

    /// Runs one attempt at an operation until it finishes, times out or is cancelled through `shutdown`.
    pub(crate) async fn run(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        shutdown: Shutdown,
    ) -> Outcome {
        self.inner.attempt(call, &*services, &shutdown).await.into()
    }

    /// Runs workflow code. The owner of the other ends of `channels` runs the workflow's operations.
    pub(crate) async fn run_workflow(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        channels: WorkflowChannels,
        shutdown: Shutdown,
    ) -> Outcome {
        self.inner.workflow(call, &*services, channels, &shutdown).await.into()
    }
}

impl From<Result<Value, Stopped>> for Outcome {
    fn from(result: Result<Value, Stopped>) -> Self {
        match result {
            Ok(result) => Self::Succeeded(result),
            Err(Stopped::Error(error)) => Self::Failed(error),
            Err(Stopped::Cancelled) => Self::Cancelled,
        }
    }
}

impl Inner {
    /// Starts the process for a function.
    async fn start(
        &self,
        call: &OperationCall,
        services: &dyn OperationServices,
        kind: FunctionKind,
        link: Option<&Link>,
        shutdown: &Shutdown,
    ) -> Result<ForkedProcess, Stopped> {
        let is_workflow = kind == FunctionKind::Workflow;
        let provided = self.options.environments.provide(&call.plugin, services);
        let environment = shutdown.run_until(provided).await.ok_or(Stopped::Cancelled)??;
        let directory = self
            .execution_environment
            .deployment_directory(&call.context)
            .map_err(|error| local_error(&error))?;
        let mut hosts = self.options.api.hosts();
        if is_workflow {
            // Only the manager that started a workflow accepts its writes.
            hosts = call
                .context
                .fields
                .get("rest_host")
                .and_then(Value::as_str)
                .map_or(hosts, |own_host| vec![own_host.to_owned()]);
        }
        let api = ApiAccess::new(hosts, self.options.api.port, self.options.api.authorities.clone());
        let mut variables = self.variables(call, &api, &environment.python, &directory);
        if let Some(link) = link {
            let address = link.address().map_err(|error| local_error(&error))?;
            let name = if is_workflow { LINK_VARIABLE } else { WORKER_VARIABLE };
            variables.insert(name.into(), address);
        }
        let request = ForkRequest {
            module: module(&call.context.task_name).to_owned(),
            input: context::input(call, &environment.plugin, &api, is_workflow),
            environment: variables,
            log: directory.join("operations.log"),
            file_access: self
                .execution_environment
                .sandbox(&call.context)
                .map_err(|error| local_error(&error))?
                .file_access,
            cwd: directory,
            // Modules may read environment variables at import time, so custom variables need a new interpreter.
            fresh: !call.context.execution_env.is_empty(),
            workflow: is_workflow,
        };
        let deployment = DirectoryName::of_deployment(&call.context);
        let forked = self.servers.fork(&environment.python, deployment.tenant(), request);
        let forked = shutdown.run_until(forked).await.ok_or(Stopped::Cancelled)?;
        forked.map_err(|error| local_error(&error).into())
    }

    async fn workflow(
        &self,
        call: OperationCall,
        services: &dyn OperationServices,
        channels: WorkflowChannels,
        shutdown: &Shutdown,
    ) -> Result<Value, Stopped> {
        let link = Link::open().await.map_err(|error| local_error(&error))?;
        let mut process = self
            .start(&call, services, FunctionKind::Workflow, Some(&link), shutdown)
            .await?;
        if let Some(processes) = services.processes() {
            processes.started(process.id(), process.ids());
        }
        let serve_link = async {
            match link.serve(channels).await {
                Ok(()) => std::future::pending().await,
                Err(error) => error,
            }
        };
        tokio::pin!(serve_link);
        tokio::select! {
            biased;
            () = shutdown.requested() => {}
            exit = process.wait() => return result_of(exit, &call, shutdown).await,
            error = &mut serve_link => {
                process.kill().await;
                return Err(error.into());
            }
        }
        // The link stays open during the kill, so that the process can receive the reason and clean up.
        let keep_serving = async {
            let _superseded_by_cancellation = serve_link.await;
            std::future::pending().await
        };
        tokio::select! {
            () = process.kill() => {}
            () = keep_serving => {}
        }
        Err(Stopped::Cancelled)
    }

    async fn attempt(
        &self,
        call: OperationCall,
        services: &dyn OperationServices,
        shutdown: &Shutdown,
    ) -> Result<Value, Stopped> {
        let is_central = matches!(self.options.worker, Worker::Manager(_));
        let mut link = None;
        if !matches!(call.subject, Subject::Deployment) {
            link = Some(Link::open().await.map_err(|error| local_error(&error))?);
        }
        let process = self
            .start(&call, services, FunctionKind::Operation, link.as_ref(), shutdown)
            .await?;
        let serving = async {
            if let Some(link) = link
                && let Err(error) = operation_link::serve(link, &call, services, is_central).await
            {
                tracing::debug!(%error, "the connection of a Python operation has failed");
            }
            std::future::pending().await
        };
        // The link stays open during a kill, so that the process can still store its properties.
        tokio::select! {
            result = Self::supervise(process, &call, services, shutdown) => result,
            never = serving => never,
        }
    }

    async fn supervise(
        mut process: ForkedProcess,
        call: &OperationCall,
        services: &dyn OperationServices,
        shutdown: &Shutdown,
    ) -> Result<Value, Stopped> {
        let timeout_secs = call.context.timeout;
        let deadline = async {
            match timeout_secs {
                Some(seconds) => tokio::time::sleep(Duration::from_secs_f64(seconds)).await,
                None => std::future::pending().await,
            }
        };
        if let Some(processes) = services.processes() {
            processes.started(process.id(), process.ids());
        }
        let stopped = tokio::select! {
            biased;
            () = shutdown.requested() => Stopped::Cancelled,
            exit = process.wait() => return result_of(exit, call, shutdown).await,
            () = deadline => OperationError::timed_out(&call.context).into(),
        };
        process.kill().await;
        Err(stopped)
    }

    /// Updates the CA certificates file if the certificates have changed, and returns its path.
    fn certificates(&self) -> PathBuf {
        let current = self.options.api.authorities.pem();
        let mut published = self.certificates.lock();
        if *published != current {
            match write_shared(&self.options.files, CERTIFICATES_FILE, &current) {
                Ok(_) => *published = current,
                Err(error) => tracing::warn!(%error, "failed to update the CA certificates that operations use"),
            }
        }
        self.options.files.join(CERTIFICATES_FILE)
    }

    /// Returns the environment variables of an operation (docs/development/operation-protocol.md#environment).
    fn variables(
        &self,
        call: &OperationCall,
        api: &ApiAccess,
        python: &Path,
        directory: &Path,
    ) -> BTreeMap<String, String> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let work = text(self.execution_environment.directory());
        let resources = text(&self.execution_environment.resources_directory());
        let mut overrides = vec![
            ("CLOUDIFY_DISPATCH", "true".to_owned()),
            ("LOCAL_REST_CERT_FILE", text(&self.certificates())),
            ("REST_HOST", api.hosts().join(",")),
            ("REST_PORT", api.port.to_string()),
            ("CONCLAVE_TIMEOUT_SCALE", conclave_runtime::timeout_scale().to_string()),
            ("AGENT_WORK_DIR", work.clone()),
            ("CFY_RESOURCES_ROOT", resources.clone()),
            ("CFY_EXEC_TEMP", text(&directory.join(TEMP_DIR))),
        ];
        if let Worker::Manager(name) = &self.options.worker {
            overrides.extend([("MANAGER_NAME", name.clone()), ("MGMTWORKER_HOME", work)]);
            // If both roots are equal, the library leaves the synchronization of the directory to the manager.
            overrides.push(("MANAGER_FILE_SERVER_ROOT", resources));
        }
        let overrides = overrides
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let mut variables = self
            .execution_environment
            .environment(&call.context, directory, &overrides);
        crate::no_proxy::bypass_proxy(&mut variables, &api.hosts());
        variables
            .entry("AGENT_LOG_LEVEL".into())
            .or_insert_with(|| "INFO".into());
        // The commands of the plugin's packages take precedence over the shared ones on `PATH`.
        if let Some(programs) = python.parent() {
            let path = variables.entry("PATH".into()).or_default();
            *path = format!("{}:{path}", programs.display());
        }
        variables
    }
}

/// Returns the result of a process that has exited.
async fn result_of(
    exit: Result<ProcessExit, ServerError>,
    call: &OperationCall,
    shutdown: &Shutdown,
) -> Result<Value, Stopped> {
    let is_signalled = match &exit {
        Ok(exit) => SHUTDOWN_SIGNALS.iter().any(|signal| exit.code == -(*signal as i32)),
        Err(_server_died) => true,
    };
    if is_signalled && is_machine_shutting_down(shutdown).await {
        return Err(Stopped::Cancelled);
    }
    let exit = exit.map_err(|error| local_error(&error))?;
    let operation = call.context.operation_name.as_deref().unwrap_or_default();
    let result = exit_result::parse_result(exit.code, exit.output.as_bytes());
    Ok(result.map_err(|error| exit_result::classify(error, operation))?)
}

/// Writes a file below `root`, so that all accounts can read it. Every worker writes these files again when it starts.
fn write_shared(root: &Path, name: &str, text: &str) -> Result<PathBuf, ExecutionEnvironmentError> {
    let path = root.join(name);
    let write = || {
        for dir in path.ancestors().skip(1).take_while(|dir| dir.starts_with(root)) {
            create_dir_with_mode(dir, 0o755)?;
        }
        durable::write_with(&path, text.as_bytes(), FileOptions::new(0o644, Durability::Unsynced))
    };
    write().map_err(|source| ExecutionEnvironmentError::WorkDirectory {
        path: root.to_owned(),
        source,
    })?;
    Ok(path)
}

/// Returns the module of a function path, such as `a.b` for `a.b.c`.
fn module(function: &str) -> &str {
    function.rsplit_once('.').map_or("", |(module, _)| module)
}

/// Wraps an error of this machine rather than of the operation. It is recoverable, because a retry may succeed.
fn local_error(error: &dyn std::fmt::Display) -> OperationError {
    OperationError::recoverable(format!("failed to run the operation on this machine: {error}"))
}
