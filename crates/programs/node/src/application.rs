//! Constructs the components that run workflows and serve the REST API, for a cluster node or a standalone manager.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use conclave_agent_manager::{AgentManager, AgentManagerOptions, AgentNetworks};
use conclave_audit::AuditLog;
use conclave_auth::{Authenticator, Ldap, Oidc};
use conclave_config::{NodeConfig, StatusContract};
use conclave_consensus::{IrreversibleStep, SharedStateLog, StepKind};
use conclave_executor::{Executor, ExecutorOptions};
use conclave_fileserver::FileServer;
use conclave_filesync::FileSync;
use conclave_messaging::{BrokerAddress, BrokerCredentials};
use conclave_metrics::{Metrics, MetricsOptions, RecordLoss};
use conclave_net::NodeIdentity;
use conclave_operations::Sandboxes;
use conclave_plugins::PluginEnvironments;
use conclave_rest::RestParts;
use conclave_runtime::{Live, Tasks};
use conclave_secrets::Secrets;
use conclave_services::{ClusterView, Services};
use conclave_snapshots::{SnapshotOptions, Snapshots};
use conclave_store::Store;
use conclave_workdirs::Workdirs;
use conclave_worker::ManagementWorker;
use conclave_workflow::Settings;
use tokio::sync::watch;

use crate::messaging::Messaging;
use crate::{data_dir, operations};
use conclave_settings::LiveSettings;

/// The settings and the storage on which the application is built.
pub(crate) struct ApplicationInputs<'a> {
    /// The configuration at the start. Keys that change without a restart must be read from `settings`.
    pub(crate) config: &'a NodeConfig,
    pub(crate) settings: &'a LiveSettings,
    /// The path of this executable.
    pub(crate) program: &'a Path,
    pub(crate) identity: &'a NodeIdentity,
    pub(crate) tasks: &'a Tasks,
    pub(crate) store: &'a Store,
    pub(crate) audit: &'a AuditLog,
    pub(crate) files: &'a FileSync,
    pub(crate) secrets: &'a Secrets,
    pub(crate) messaging: &'a Messaging,
    /// This flag becomes `true` when the database schema is ready.
    pub(crate) schema: &'a watch::Receiver<bool>,
}

/// The parts of the cluster's state that the application follows.
pub(crate) struct ClusterInputs<'a> {
    pub(crate) state_log: SharedStateLog,
    pub(crate) live_managers: watch::Receiver<Vec<String>>,
    pub(crate) drained_managers: watch::Receiver<Vec<String>>,
    pub(crate) brokers: watch::Receiver<Vec<BrokerAddress>>,
    pub(crate) networks: watch::Receiver<AgentNetworks>,
    pub(crate) virtual_ip_name: watch::Receiver<Option<String>>,
    pub(crate) is_copy: watch::Receiver<bool>,
    pub(crate) may_run_work: watch::Receiver<bool>,
    pub(crate) read_only_reason: Live<Option<&'static str>>,
    /// Lists the directories that keep committed Raft entries which the cluster has lost.
    pub(crate) lost_entry_dirs: &'a (dyn Fn() -> Vec<String> + Sync),
}

/// The time at which the management worker's process starts.
pub(crate) enum WorkerStart<'a> {
    /// The worker starts now, and runs until these tasks stop.
    Immediately(&'a Tasks),
    OnFirstOperation,
}

/// The components that run workflows and collect the metrics of hosts.
pub(crate) struct Application {
    state_log: SharedStateLog,
    live_managers: watch::Receiver<Vec<String>>,
    read_only_reason: Live<Option<&'static str>>,
    pub(crate) agent_manager: Arc<AgentManager>,
    environments: PluginEnvironments,
    pub(crate) workdirs: Workdirs,
    pub(crate) sandboxes: Arc<Sandboxes>,
    pub(crate) worker: ManagementWorker,
    pub(crate) executor: Executor,
    pub(crate) metrics: Arc<Metrics>,
}

impl Application {
    pub(crate) async fn start(
        inputs: &ApplicationInputs<'_>,
        cluster: ClusterInputs<'_>,
        worker_start: WorkerStart<'_>,
    ) -> Result<Self> {
        let config = inputs.config;
        let tasks = inputs.tasks;
        let store = inputs.store;
        let agent_manager = start_agent_manager(inputs, &cluster);

        let sandboxes = operations::sandboxes(config, inputs.program)?;
        for (protection, reason) in sandboxes.missing() {
            tracing::warn!(protection, "{reason}");
        }
        if let Err(error) = sandboxes.clear_after_reboot() {
            tracing::warn!(%error, "failed to empty the tenants' temporary directories after a reboot");
        }
        let environments = operations::environments(config, &sandboxes, store, inputs.files, tasks)?;
        let worker_options = operations::worker_options(
            config,
            inputs.identity,
            inputs.program,
            cluster.state_log.as_ref(),
            environments.clone(),
        )?;
        let (worker, inherited) = match worker_start {
            WorkerStart::Immediately(worker_tasks) => {
                let started = ManagementWorker::start(worker_options, worker_tasks).await;
                started.context("start the management worker")?
            }
            WorkerStart::OnFirstOperation => (ManagementWorker::unstarted(worker_options, tasks), Vec::new()),
        };
        let lost_entry_dirs = (cluster.lost_entry_dirs)();
        let workdirs = operations::workdirs(
            config,
            &sandboxes,
            &environments,
            store,
            inputs.files,
            &lost_entry_dirs,
            tasks,
        )?;
        let package_source = operations::package_source(config, store, inputs.files);
        package_source.start_requested_installations(environments.clone(), workdirs.clone(), tasks);

        let executor_options = ExecutorOptions {
            manager_name: config.node.name.clone(),
            settings: inputs.settings.live(workflow_settings),
            spread_operations: config.workflows.spread_operations,
            agent_manager: Arc::clone(&agent_manager),
            concurrent_operations: config.workflows.concurrent_operations,
            store: store.clone(),
            secrets: inputs.secrets.clone(),
            worker: worker.clone(),
            workdirs: workdirs.clone(),
            logs: inputs.messaging.sink.clone(),
            lookup: Arc::new(conclave_services::StoredResources {
                store: store.clone(),
                secrets: inputs.secrets.clone(),
            }),
            hooks_file: inputs.settings.live(|config| config.workflows.hooks_file.clone()),
            live: cluster.live_managers.clone(),
            drained: cluster.drained_managers.clone(),
            may_run_work: cluster.may_run_work.clone(),
        };
        let executor = Executor::start(executor_options, inherited, tasks);
        let metrics = start_metrics(inputs, &cluster, &executor, &workdirs);
        Ok(Self {
            state_log: cluster.state_log,
            live_managers: cluster.live_managers,
            read_only_reason: cluster.read_only_reason,
            agent_manager,
            environments,
            workdirs,
            sandboxes,
            worker,
            executor,
            metrics,
        })
    }
}

fn start_agent_manager(inputs: &ApplicationInputs<'_>, cluster: &ClusterInputs<'_>) -> Arc<AgentManager> {
    let options = AgentManagerOptions {
        store: inputs.store.clone(),
        secrets: inputs.secrets.clone(),
        broker: inputs.messaging.broker.clone(),
        brokers: cluster.brokers.clone(),
        networks: cluster.networks.clone(),
        virtual_ip_name: cluster.virtual_ip_name.clone(),
        is_copy: cluster.is_copy.clone(),
        access: BrokerCredentials::for_managers(inputs.identity),
        rest_port: inputs.config.ports.internal,
        program: operations::agent_program(inputs.program),
        data_dir: inputs.config.data_dir.clone(),
        require_host_keys: inputs.settings.live(|config| config.agents.require_host_keys),
    };
    AgentManager::start(options, inputs.tasks)
}

fn start_metrics(
    inputs: &ApplicationInputs<'_>,
    cluster: &ClusterInputs<'_>,
    executor: &Executor,
    workdirs: &Workdirs,
) -> Arc<Metrics> {
    let config = inputs.config;
    let options = MetricsOptions {
        identity: inputs.identity.clone(),
        dir: config.data_dir.join("influxdb"),
        account: config.accounts.influxdb.clone(),
        retention_days: inputs.settings.agreed(|config| config.retention.metrics_days),
        store: inputs.store.clone(),
        ready: inputs.schema.clone(),
        executor: executor.clone(),
        resources: workdirs.tree().clone(),
        brokers: cluster.brokers.clone(),
        status_port: config.ports.status,
        internal_port: config.ports.internal,
        live: cluster.live_managers.clone(),
        record_loss: metric_loss_recorder(inputs.identity.name.clone(), config.data_dir.clone()),
    };
    if config.testing.database_only {
        Metrics::unstarted(options)
    } else {
        Metrics::start(options, inputs.tasks)
    }
}

fn metric_loss_recorder(name: String, data_dir: PathBuf) -> RecordLoss {
    Box::new(move |lost, evidence| {
        let action = format!("{name} gives up {lost} of its InfluxDB, and copies what other nodes have");
        let step = IrreversibleStep::new(StepKind::MetricsLost, &name, &action, evidence);
        step.queue(&data_dir).map_err(std::io::Error::other)
    })
}

/// The REST API, before any port serves it.
pub(crate) struct Api {
    pub(crate) state: Arc<RestParts>,
    /// The routes of the REST API and of the file server.
    pub(crate) router: Router,
}

/// Starts snapshots, authentication and the service layer.
pub(crate) fn start_api(
    inputs: &ApplicationInputs<'_>,
    application: &Application,
    ldap: Ldap,
    cluster: Arc<dyn ClusterView>,
) -> Result<Api> {
    let config = inputs.config;
    let tasks = inputs.tasks;
    let work_dir = data_dir::create_uploads_dir(&config.data_dir)?;
    data_dir::remove_leftovers(&work_dir, tasks)?;
    let snapshots = start_snapshots(inputs, application, work_dir.clone());
    let trusted_proxies = inputs.settings.live(|config| config.trusted_proxies.clone());
    let authenticator = Authenticator::new(inputs.store.clone(), tasks, trusted_proxies)
        .with_ldap(ldap.clone())
        .with_bootstrap(inputs.schema.clone());
    let primary_source = Arc::clone(&cluster);
    let file_server = conclave_fileserver::router(FileServer {
        files: inputs.files.clone(),
        store: inputs.store.clone(),
        authenticator: authenticator.clone(),
        workdirs: application.workdirs.clone(),
        work_dir: work_dir.clone(),
        check_primary: Arc::new(move || primary_source.check_primary()),
        visibility_cache: conclave_fileserver::VisibilityCache::default(),
    });
    let service_layer = Services {
        plans: conclave_services::PlanCache::default(),
        agent_manager: Arc::clone(&application.agent_manager),
        ldap,
        oidc: Oidc::new(inputs.store.clone(), inputs.secrets.clone(), inputs.audit.clone()),
        store: inputs.store.clone(),
        secrets: inputs.secrets.clone(),
        executor: application.executor.clone(),
        logs: inputs.messaging.sink.clone(),
        files: inputs.files.clone(),
        snapshots,
        cluster,
        workflows: inputs.settings.live(|config| config.workflows.clone()),
        uploads: inputs.settings.live(|config| config.uploads.clone()),
        work_dir,
    };
    let state = Arc::new(RestParts {
        services: service_layer.into(),
        environments: application.environments.clone(),
        python_packages: tokio::sync::OnceCell::new(),
        metrics: Arc::clone(&application.metrics),
        authenticator,
        audit: inputs.audit.clone(),
        admission: conclave_rest::Admission::default(),
        memory: conclave_runtime::MemoryPool::new(request_memory(inputs.config)),
        list_cache: conclave_rest::ListCache::default(),
        active_only: inputs
            .settings
            .live(|config| config.status_contract == StatusContract::ActiveOnly),
        read_only_reason: application.read_only_reason.clone(),
        tasks: tasks.clone(),
        shutdown: tasks.shutdown(),
    });
    state.services.start_cleanup(&state.tasks);
    state.services.start_plugins_update_job(&state.tasks);
    state.audit.start(inputs.schema, tasks);
    let file_server = conclave_rest::guard_file_server(file_server, state.clone());
    let file_server = conclave_rest::audit_file_server(file_server, state.clone());
    let router = conclave_rest::router(state.clone()).merge(conclave_rest::traced(file_server));
    Ok(Api { state, router })
}

/// Returns the bytes that requests may use.
fn request_memory(config: &NodeConfig) -> usize {
    let configured = config.request_memory.map(|megabytes| megabytes.saturating_mul(1 << 20));
    let bytes = configured.unwrap_or(conclave_runtime::process::machine_memory() / 4);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

fn start_snapshots(inputs: &ApplicationInputs<'_>, application: &Application, work_dir: PathBuf) -> Snapshots {
    let options = SnapshotOptions {
        tree: application.workdirs.tree().clone(),
        node_name: inputs.config.node.name.clone(),
        store: inputs.store.clone(),
        files: inputs.files.clone(),
        secrets: inputs.secrets.clone(),
        state_log: Arc::clone(&application.state_log),
        work_dir,
        live: application.live_managers.clone(),
    };
    Snapshots::start(options, inputs.tasks)
}

fn workflow_settings(config: &NodeConfig) -> Settings {
    Settings {
        max_retries: config.workflows.task_retries,
        retry_interval: config.workflows.task_retry_interval,
        lifecycle_retries: config.workflows.subgraph_retries,
        wait_after_fail: 600.0,
        is_dry_run: false,
    }
}
