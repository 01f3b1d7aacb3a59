//! Runs Python code: functions of plugins, and Python scripts, through the `cloudify.dispatch` of their own environment.
//!
//! `server` runs a function, `verdict` judges how it ended. The code of a workflow hands operations to the
//! manager over a `link`.

mod link;
mod server;
mod verdict;

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conclave_runtime::{Shutdown, Tasks};
use serde_json::Value;

use crate::api::ApiAccess;
use crate::call::{OperationCall, OperationContext};
use crate::context;
use crate::directories::{DirectoryName, TEMPORARY};
use crate::environment::Environments;
use crate::outcome::{OperationError, Outcome};
use crate::services::OperationServices;
use crate::workplace::{Workplace, WorkplaceError};
use link::Link;
use server::{ForkOrder, Forked, ServerSpec, Servers};

pub use link::{HandedOver, Talk, Word};

/// Tells a workflow's process where to find this manager.
const LINK_VARIABLE: &str = "CONCLAVE_WORKFLOW";
/// The manager is verified by what is in it.
const CERTIFICATES: &str = "certificates.pem";

/// Who runs operations.
pub enum Worker {
    /// The manager of this name.
    Manager(String),
    /// A host's agent.
    Agent,
}

/// What Python code needs.
pub struct PythonOptions {
    /// Provides interpreters.
    pub environments: Arc<dyn Environments>,
    /// For the library's own calls.
    pub api: ApiAccess,
    /// Who runs it.
    pub worker: Worker,
    /// A folder of the manager's own, for files that interpreters read. Their account must be able to enter it.
    pub files: PathBuf,
    /// Own the fork servers.
    pub tasks: Tasks,
}

/// Runs operations in the Python environments of their plugins. A cheap handle.
#[derive(Clone)]
pub(crate) struct PythonRunner {
    inner: Arc<Inner>,
}

struct Inner {
    workplace: Arc<Workplace>,
    options: PythonOptions,
    /// What lies in the file of certificates.
    certificates: Mutex<Arc<str>>,
    servers: Servers,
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

impl PythonRunner {
    /// Puts the files into place that interpreters read.
    pub(crate) fn new(workplace: Arc<Workplace>, options: PythonOptions) -> Result<Self, WorkplaceError> {
        let program = publish(&options.files, "fork_server.py", include_str!("fork_server.py"))?;
        let workflow = include_str!("conclave_workflow.py");
        publish(&options.files, "conclave_workflow.py", workflow)?;
        let package = options.files.join("modules/cloudify_agent");
        publish(&package, "__init__.py", "")?;
        publish(&package.join("installer"), "script.py", include_str!("agent_script.py"))?;
        let certificates = options.api.authorities.pem();
        publish(&options.files, CERTIFICATES, &certificates)?;
        let template = ServerSpec {
            python: PathBuf::new(),
            tenant: String::new(),
            program,
            directory: workplace.directory().to_owned(),
            environment: workplace.environment(&OperationContext::default(), workplace.directory(), &BTreeMap::new()),
        };
        let servers = Servers::new(template, Arc::clone(&workplace), options.tasks.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                workplace,
                options,
                certificates: Mutex::new(certificates),
                servers,
            }),
        })
    }

    /// Runs one attempt at an operation until its end, its timeout, or until `shutdown` asks for its end.
    pub(crate) async fn run(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        shutdown: Shutdown,
    ) -> Outcome {
        self.inner.attempt(call, &*services, &shutdown).await.into()
    }

    /// Runs the code of a workflow, whose operations are run by whoever listens to `talk`.
    pub(crate) async fn run_workflow(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        talk: Talk,
        shutdown: Shutdown,
    ) -> Outcome {
        self.inner.workflow(call, &*services, talk, &shutdown).await.into()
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
    /// Starts the process of a function; with a link it is that of a workflow.
    async fn start(
        &self,
        call: &OperationCall,
        services: &dyn OperationServices,
        link: Option<&Link>,
        shutdown: &Shutdown,
    ) -> Result<Forked, Stopped> {
        let provided = self.options.environments.provide(&call.plugin, services);
        let environment = shutdown.run_until(provided).await.ok_or(Stopped::Cancelled)??;
        let directory = self
            .workplace
            .deployment_directory(&call.context)
            .map_err(|error| local(&error))?;
        let mut variables = self.variables(call, &environment.python, &directory);
        if let Some(link) = link {
            let address = link.address().map_err(|error| local(&error))?;
            variables.insert(LINK_VARIABLE.into(), address);
        }
        let order = ForkOrder {
            module: module(&call.context.task_name).to_owned(),
            input: context::input(call, &environment.plugin, &self.options.api, link.is_some()),
            environment: variables,
            log: directory.join("operations.log"),
            reach: self
                .workplace
                .actor(&call.context)
                .map_err(|error| local(&error))?
                .reach,
            cwd: directory,
            // Modules read variables when they are imported.
            fresh: !call.context.execution_env.is_empty(),
            workflow: link.is_some(),
        };
        let deployment = DirectoryName::of_deployment(&call.context);
        let forked = self.servers.fork(&environment.python, deployment.tenant(), order);
        let forked = shutdown.run_until(forked).await.ok_or(Stopped::Cancelled)?;
        forked.map_err(|error| local(&error).into())
    }

    async fn workflow(
        &self,
        call: OperationCall,
        services: &dyn OperationServices,
        talk: Talk,
        shutdown: &Shutdown,
    ) -> Result<Value, Stopped> {
        let link = Link::open().await.map_err(|error| local(&error))?;
        let mut process = self.start(&call, services, Some(&link), shutdown).await?;
        let talking = async {
            link.serve(talk).await;
            std::future::pending().await
        };
        tokio::pin!(talking);
        tokio::select! {
            biased;
            () = shutdown.requested() => {}
            end = process.wait() => {
                let end = end.map_err(|error| local(&error))?;
                return verdict::judge(end.code, end.output.as_bytes()).map_err(Stopped::Error);
            }
            () = &mut talking => {}
        }
        // It may clean up, and is told why it is to end.
        tokio::select! {
            () = process.kill() => {}
            () = &mut talking => {}
        }
        Err(Stopped::Cancelled)
    }

    async fn attempt(
        &self,
        call: OperationCall,
        services: &dyn OperationServices,
        shutdown: &Shutdown,
    ) -> Result<Value, Stopped> {
        let mut process = self.start(&call, services, None, shutdown).await?;
        let limit = call.context.timeout;
        let deadline = async {
            match limit {
                Some(seconds) => tokio::time::sleep(Duration::from_secs_f64(seconds)).await,
                None => std::future::pending().await,
            }
        };
        let stopped = tokio::select! {
            biased;
            () = shutdown.requested() => Stopped::Cancelled,
            end = process.wait() => {
                let end = end.map_err(|error| local(&error))?;
                return verdict::judge(end.code, end.output.as_bytes()).map_err(Stopped::Error);
            }
            () = deadline => OperationError::timed_out(&call.context).into(),
        };
        process.kill().await;
        Err(stopped)
    }

    /// The file of the certificates by which the manager is verified, as they are now.
    fn certificates(&self) -> PathBuf {
        let now = self.options.api.authorities.pem();
        let mut published = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        if *published != now {
            match publish(&self.options.files, CERTIFICATES, &now) {
                Ok(_) => *published = now,
                Err(error) => tracing::warn!(%error, "failed to update the CA certificates that operations use"),
            }
        }
        self.options.files.join(CERTIFICATES)
    }

    /// The variables of an operation (docs/reference/operation-protocol.md#environment).
    fn variables(&self, call: &OperationCall, python: &Path, directory: &Path) -> BTreeMap<String, String> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let (api, work) = (&self.options.api, text(self.workplace.directory()));
        let resources = text(&self.workplace.resources_directory());
        let mut own = vec![
            ("CLOUDIFY_DISPATCH", "true".to_owned()),
            ("LOCAL_REST_CERT_FILE", text(&self.certificates())),
            ("REST_HOST", api.hosts().join(",")),
            ("REST_PORT", api.port.to_string()),
            ("AGENT_WORK_DIR", work.clone()),
            ("CFY_RESOURCES_ROOT", resources.clone()),
            ("CFY_EXEC_TEMP", text(&directory.join(TEMPORARY))),
        ];
        if let Worker::Manager(name) = &self.options.worker {
            own.extend([("MANAGER_NAME", name.clone()), ("MGMTWORKER_HOME", work)]);
            // If both roots are equal, the library leaves the synchronization of the directory to the manager.
            own.push(("MANAGER_FILE_SERVER_ROOT", resources));
        }
        let own = own.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let mut variables = self.workplace.environment(&call.context, directory, &own);
        variables
            .entry("AGENT_LOG_LEVEL".into())
            .or_insert_with(|| "INFO".into());
        // The commands of the plugin's packages, behind those that are for all.
        if let Some(programs) = python.parent() {
            let path = variables.entry("PATH".into()).or_default();
            *path = format!("{}:{path}", programs.display());
        }
        variables
    }
}

/// Puts a file into place, whole.
fn publish(folder: &Path, name: &str, text: &str) -> Result<PathBuf, WorkplaceError> {
    let path = folder.join(name);
    let unusable = |source| WorkplaceError::WorkDirectory {
        path: folder.to_owned(),
        source,
    };
    std::fs::create_dir_all(folder).map_err(unusable)?;
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o644))
        .tempfile_in(folder)
        .map_err(unusable)?;
    file.write_all(text.as_bytes()).map_err(unusable)?;
    file.persist(&path).map_err(|error| unusable(error.error))?;
    Ok(path)
}

/// `a.b` of `a.b.c`.
fn module(function: &str) -> &str {
    function.rsplit_once('.').map_or("", |(module, _)| module)
}

/// This machine's trouble, not the operation's: another attempt may succeed.
fn local(error: &dyn std::fmt::Display) -> OperationError {
    OperationError::recoverable(format!("failed to run the operation on this machine: {error}"))
}
