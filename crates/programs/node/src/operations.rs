//! Sets up the components that run operations on this node: the management worker, the plugin environments and the
//! working directories.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_agent_protocol::ClusterEndpoints;
use conclave_config::{Accounts, NodeConfig};
use conclave_consensus::StateLog;
use conclave_filesync::FileSync;
use conclave_net::NodeIdentity;
use conclave_operations::{
    Directories, ExecutionEnvironmentOptions, HiddenDirectory, Limits, SandboxOptions, Sandboxes, TemporaryDirOptions,
    TenantAccounts,
};
use conclave_plugins::{EnvironmentsOptions, PluginEnvironments};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_runtime::job::{self, Job};
use conclave_runtime::process::installed_program;
use conclave_store::Store;
use conclave_workdirs::{NodeSettings, Quota, Workdirs, WorkdirsOptions, WorkerFiles};
use conclave_worker::process::Setup;
use conclave_worker::{ManagementWorker, WorkerOptions};

use crate::plugin_source::ManagerPackageSource;

/// The name of the periodic task that runs a trivial operation.
pub(crate) const PROBE_TASK: &str = "operation probe";
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The delay of the first probe, and of the next one after a failure.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(10);
const ENVIRONMENTS: &str = "environments";
const OPERATIONS: &str = "operations";

/// Returns the small program that is installed beside this one. It is the agent of hosts and the `ctx` of scripts.
///
/// If it is missing, this program stands in. That starts more slowly, and needs a C library as new as this one.
pub(crate) fn agent_program(program: &Path) -> PathBuf {
    let agent = program.with_file_name(conclave_agent_protocol::PROGRAM);
    if agent.exists() { agent } else { program.to_owned() }
}

/// Detects which sandbox protections this machine provides. `program` is the path of this executable.
pub(crate) fn sandboxes(config: &NodeConfig, program: &Path) -> Result<Arc<Sandboxes>> {
    let operations = &config.operations;
    let bytes = |megabytes: u64| megabytes.saturating_mul(1 << 20);
    // After a package upgrade the path refers to a different build, so the launcher uses `/proc/self/exe` where
    // possible.
    let is_running = installed_program().is_ok_and(|exe| exe == program);
    let accounts = TenantAccounts::separate(account(&config.accounts)?, config.accounts.tenants.clone());
    let root = std::path::absolute(config.data_dir.join(OPERATIONS))?;
    Ok(Arc::new(Sandboxes::detect(SandboxOptions {
        launcher: if is_running {
            "/proc/self/exe".into()
        } else {
            program.into()
        },
        accounts: Arc::new(accounts),
        hidden_dir: operations.separate.then(|| HiddenDirectory {
            path: config.data_dir.clone(),
            readable: [ENVIRONMENTS, "python"].map(|name| config.data_dir.join(name)).into(),
        }),
        limits: Some(Limits {
            process_memory: bytes(operations.process_memory),
            processes: operations.processes,
            memory: operations.tenant_memory.map(bytes),
            cpus: operations.tenant_cpus,
            disk: operations.tenant_disk.map(bytes),
        }),
        fixed_paths: Some(root.clone()),
        temporary_dirs: Some(TemporaryDirOptions {
            root,
            required_paths: required_paths(config, program),
        }),
    })))
}

/// Returns the paths that the operator has chosen for operations and for the builds of plugins.
fn required_paths(config: &NodeConfig, program: &Path) -> Vec<PathBuf> {
    let operations = &config.operations;
    let mut paths = vec![program.to_owned(), agent_program(program), config.data_dir.clone()];
    paths.extend(operations.python.clone());
    paths.extend(operations.interpreters.clone());
    for value in operations.environment.values() {
        paths.extend(std::env::split_paths(value));
    }
    for (name, value) in std::env::vars_os() {
        if conclave_plugins::is_inherited_variable(&name.to_string_lossy()) {
            paths.extend(std::env::split_paths(&value));
        }
    }
    paths.retain(|path| path.is_absolute());
    paths
}

/// Starts the tasks that build the Python environments of plugins.
pub(crate) fn environments(
    config: &NodeConfig,
    sandboxes: &Arc<Sandboxes>,
    store: &Store,
    files: &FileSync,
    tasks: &Tasks,
) -> Result<PluginEnvironments> {
    let options = EnvironmentsOptions {
        root: config.data_dir.join(ENVIRONMENTS),
        sandboxes: Arc::clone(sandboxes),
        python: config.operations.python.clone(),
        interpreters: config.operations.interpreters.clone(),
        wheels: included_wheels(),
        node_name: config.node.name.clone(),
    };
    PluginEnvironments::start(options, package_source(config, store, files), tasks)
        .with_context(|| format!("prepare {}", config.data_dir.join(ENVIRONMENTS).display()))
}

pub(crate) fn package_source(config: &NodeConfig, store: &Store, files: &FileSync) -> Arc<ManagerPackageSource> {
    Arc::new(ManagerPackageSource {
        store: store.clone(),
        files: files.clone(),
        manager_name: config.node.name.clone(),
    })
}

/// Returns the directory of the wheels that the package and the tarball install beside this program.
fn included_wheels() -> Option<PathBuf> {
    let program = installed_program().ok()?;
    let wheels = program.parent()?.parent()?.join("share/conclave/wheels");
    wheels.is_dir().then_some(wheels)
}

/// Returns the settings of the management worker.
pub(crate) fn worker_options(
    config: &NodeConfig,
    identity: &NodeIdentity,
    program: &Path,
    consensus: &dyn StateLog,
    environments: PluginEnvironments,
) -> Result<WorkerOptions> {
    let mut config = config.clone();
    // Cloudify's library uses this variable to find a plugin's directory.
    let plugins_root = environments.root().to_string_lossy().into_owned();
    config
        .operations
        .environment
        .insert("CFY_PLUGINS_ROOT".into(), plugins_root);
    let state = consensus.state();
    let authorities = identity.ca_bundle.clone();
    let own_address = config.node.address.to_string();
    let ports = config.ports.clone();
    let cluster = move || {
        let state = state.borrow();
        let others = state
            .nodes()
            .values()
            .map(|node| &node.address)
            .filter(|address| **address != own_address);
        ClusterEndpoints {
            rest_host: std::iter::once(&own_address).chain(others).cloned().collect(),
            fallback_host: None,
            rest_port: ports.internal,
            broker_port: ports.broker,
            authorities: authorities.pem().to_string(),
        }
    };
    Ok(WorkerOptions {
        program: program.to_owned(),
        config: serde_json::to_value(&config)?,
        data_dir: config.data_dir,
        secret: identity.cluster_key.derive("management worker").into(),
        cluster: Box::new(cluster),
        environments: Arc::new(environments),
    })
}

/// Starts a process in a sandbox through the management worker now and then, as an operation does.
pub(crate) fn start_probe(worker: ManagementWorker, tasks: &Tasks) {
    let job = Job::new(PROBE_TASK)
        .first_delay(PROBE_RETRY_DELAY)
        .every(PROBE_INTERVAL)
        .retry_after(PROBE_RETRY_DELAY)
        .max_age(PROBE_INTERVAL * 3)
        .quiet();
    let probe = job::from_fn(worker, |worker| async move {
        let result = tokio::time::timeout(PROBE_INTERVAL, worker.probe()).await;
        result.unwrap_or_else(|elapsed| Err(elapsed.into()))
    });
    tasks.spawn_job(job, probe);
}

/// Runs the management worker for the manager that started this process.
///
/// # Errors
/// Fails if the process was not started by a manager.
pub fn run_worker() -> Result<()> {
    conclave_net::install_crypto_provider();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(conclave_worker::process::run(worker_setup));
    // The deletion of an unused directory must not delay the exit.
    conclave_runtime::shut_down_for_exit(runtime);
    result.context("the management worker must be started by `conclave manager`")
}

/// Sets up logging for a manager or its worker.
///
/// # Errors
/// Fails if the log filter is invalid.
pub fn init_logging(config: &NodeConfig) -> Result<()> {
    // These libraries log events that Conclave's own messages describe better.
    let filter = format!("{},openraft=error,lapin=off,deadpool.postgres=error", config.log);
    let format = match config.log_format {
        conclave_config::LogFormat::Text => conclave_telemetry::Format::Text,
        conclave_config::LogFormat::Json => conclave_telemetry::Format::Json,
    };
    Ok(conclave_telemetry::init(&filter, format)?)
}

fn worker_setup(config: NodeConfig) -> Result<Setup> {
    init_logging(&config)?;
    conclave_runtime::set_timeout_scale(config.timeout_scale);
    let files = Box::new(WorkerFiles(directory_settings(&config)));
    let program = installed_program()?;
    let execution_env = ExecutionEnvironmentOptions {
        work_dir: config.data_dir.join(OPERATIONS),
        sandboxes: sandboxes(&config, &program)?,
        program: agent_program(&program),
        environment: config.operations.environment,
        is_in_use: false,
    };
    Ok(Setup {
        node: config.node.name,
        data_dir: config.data_dir,
        environment_options: execution_env,
        files,
    })
}

fn directory_settings(config: &NodeConfig) -> NodeSettings {
    NodeSettings {
        name: config.node.name.clone(),
        data_dir: config.data_dir.clone(),
        quota: Quota {
            bytes: config.operations.workdir_size.saturating_mul(1 << 20),
            entries: config.operations.workdir_files,
        },
    }
}

/// Starts the replication of the directories that operations run in.
pub(crate) fn workdirs(
    config: &NodeConfig,
    sandboxes: &Arc<Sandboxes>,
    environments: &PluginEnvironments,
    store: &Store,
    files: &FileSync,
    lost_entry_dirs: &[String],
    tasks: &Tasks,
) -> Result<Workdirs> {
    let root = std::path::absolute(config.data_dir.join(OPERATIONS))?;
    let directories = Directories::prepare(root, Arc::clone(sandboxes.accounts()))
        .context("prepare the directories of operations")?;
    for loss in lost_entry_dirs {
        conclave_workdirs::require_comparison(&directories, loss)
            .context("mark the working directories that may have lost writes")?;
    }
    let sandboxes = Arc::clone(sandboxes);
    let environments = environments.clone();
    let release_tenant = move |tenant: &str| {
        sandboxes.terminate_tenant(tenant)?;
        environments.remove_tenant(tenant)
    };
    let options = WorkdirsOptions {
        release_tenant: Box::new(release_tenant),
        node: directory_settings(config),
        files: files.clone(),
        store: store.clone(),
        directories: Arc::new(directories),
        tenant_bytes: config.operations.tenant_disk.map(|size| size.saturating_mul(1 << 20)),
        cache_bytes: config.operations.workdir_cache.saturating_mul(1 << 20),
    };
    Workdirs::start(options, tasks).context("prepare the replication of working directories")
}

/// Returns `TENANT/ID` for each deployment that has a working directory on this node.
pub fn local_deployments(config: &NodeConfig) -> Result<Vec<String>> {
    let listed = Directories::list_in(&config.data_dir.join(OPERATIONS), conclave_operations::Area::Work);
    let mut names = listed.context("list the working directories")?;
    names.retain(|name| !name.is_system());
    Ok(names
        .iter()
        .map(|name| format!("{}/{}", name.tenant(), name.id()))
        .collect())
}

/// Returns the absolute paths of this node's quarantined working directories.
pub fn quarantined_directories(config: &NodeConfig) -> Result<Vec<std::path::PathBuf>> {
    let root = std::path::absolute(config.data_dir.join(OPERATIONS))?;
    conclave_workdirs::quarantined_copies(&root).context("list the quarantined working directories")
}

/// Returns the account that runs operations. The default account is created if it is missing, so that an upgraded node
/// can start.
fn account(accounts: &Accounts) -> Result<Account> {
    let name = &accounts.operations;
    let account = if *name == Accounts::default().operations {
        Account::for_children_or_create(name)
    } else {
        Account::for_children(name)
    };
    account.context("accounts.operations")
}
