//! The third stage of the startup: the components that run workflows. The service layer and the drills are also here,
//! but start later, when the node already reports its health.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use conclave_agent_manager::{AgentManager, AgentManagerOptions};
use conclave_auth::{Authenticator, Oidc};
use conclave_config::{NodeConfig, StatusContract};
use conclave_drill::{DrillSchedule, DrillTarget};
use conclave_executor::{Executor, ExecutorOptions};
use conclave_fileserver::FileServer;
use conclave_messaging::{BrokerAddress, BrokerCredentials};
use conclave_metrics::{Metrics, MetricsOptions};
use conclave_operations::Sandboxes;
use conclave_plugins::PluginEnvironments;
use conclave_rest::RestParts;
use conclave_runtime::Tasks;
use conclave_services::Services;
use conclave_snapshots::{SnapshotOptions, Snapshots};
use conclave_workdirs::Workdirs;
use conclave_worker::ManagementWorker;
use tokio::sync::watch;

use super::control_plane::ControlPlane;
use super::health::Health;
use super::storage::Storage;
use super::{Components, Startup, workflow_settings};
use crate::view::RaftView;
use crate::{data_dir, operations, view};

/// The components that run workflows and collect the metrics of hosts.
pub(super) struct Application {
    live_managers: watch::Receiver<Vec<String>>,
    agent_manager: Arc<AgentManager>,
    environments: PluginEnvironments,
    pub(super) workdirs: Workdirs,
    pub(super) sandboxes: Arc<Sandboxes>,
    pub(super) worker: ManagementWorker,
    pub(super) executor: Executor,
    pub(super) metrics: Arc<Metrics>,
}

impl Application {
    pub(super) async fn start(startup: &Startup<'_>, control_plane: &ControlPlane, storage: &Storage) -> Result<Self> {
        let config = startup.config;
        let services = &startup.tasks.services;
        let consensus = &control_plane.consensus;
        let store = &storage.store;
        let live_managers = view::live_managers(consensus, services);
        let brokers = if config.testing.database_only {
            view::constant(Vec::new(), services)
        } else {
            view::brokers(consensus, services)
        };
        let agent_manager = start_agent_manager(startup, control_plane, storage, brokers.clone());

        let sandboxes = operations::sandboxes(config, startup.program)?;
        for (protection, reason) in sandboxes.missing() {
            tracing::warn!(protection, "{reason}");
        }
        let environments = operations::environments(config, &sandboxes, store, &storage.files, services)?;
        let worker_options = operations::worker_options(
            config,
            startup.identity,
            startup.program,
            consensus,
            environments.clone(),
        )?;
        let started_worker = ManagementWorker::start(worker_options, &startup.tasks.stores).await;
        let (worker, inherited) = started_worker.context("start the management worker")?;
        let lost_entry_dirs = consensus.lost_entry_dirs();
        let workdirs = operations::workdirs(config, &sandboxes, store, &storage.files, &lost_entry_dirs, services)?;

        let executor_options = ExecutorOptions {
            manager_name: config.node.name.clone(),
            settings: startup.settings.live(workflow_settings),
            spread_operations: config.workflows.spread_operations,
            agent_manager: Arc::clone(&agent_manager),
            concurrent_operations: config.workflows.concurrent_operations,
            store: store.clone(),
            secrets: storage.secrets.clone(),
            worker: worker.clone(),
            workdirs: workdirs.clone(),
            logs: storage.messaging.sink.clone(),
            lookup: Arc::new(conclave_services::StoredResources {
                store: store.clone(),
                secrets: storage.secrets.clone(),
            }),
            hooks_file: startup.settings.live(|config| config.workflows.hooks_file.clone()),
            live: live_managers.clone(),
            drained: view::drained_managers(consensus, services),
        };
        let executor = Executor::start(executor_options, inherited, services);
        startup.settings.start_hook_activation(store, services);

        let metrics = start_metrics(startup, storage, &executor, &workdirs, brokers, live_managers.clone());
        operations::start_probe(worker.clone(), services);
        Ok(Self {
            live_managers,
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

fn start_agent_manager(
    startup: &Startup<'_>,
    control_plane: &ControlPlane,
    storage: &Storage,
    brokers: watch::Receiver<Vec<BrokerAddress>>,
) -> Arc<AgentManager> {
    // If the static agent binary is missing, this program is used as the agent. That only works on hosts whose C
    // library is at least as new.
    let static_agent = startup.program.with_file_name(conclave_agent_protocol::PROGRAM);
    let program = if static_agent.exists() {
        static_agent
    } else {
        startup.program.to_owned()
    };
    let options = AgentManagerOptions {
        store: storage.store.clone(),
        secrets: storage.secrets.clone(),
        broker: storage.messaging.broker.clone(),
        brokers,
        networks: view::agent_networks(&control_plane.consensus, &startup.tasks.services),
        access: BrokerCredentials::for_managers(startup.identity),
        rest_port: startup.config.ports.internal,
        program,
        data_dir: startup.config.data_dir.clone(),
        require_host_keys: startup.settings.live(|config| config.agents.require_host_keys),
    };
    AgentManager::start(options, &startup.tasks.services)
}

fn start_metrics(
    startup: &Startup<'_>,
    storage: &Storage,
    executor: &Executor,
    workdirs: &Workdirs,
    brokers: watch::Receiver<Vec<BrokerAddress>>,
    live_managers: watch::Receiver<Vec<String>>,
) -> Arc<Metrics> {
    let config = startup.config;
    let options = MetricsOptions {
        identity: startup.identity.clone(),
        dir: config.data_dir.join("influxdb"),
        account: config.accounts.influxdb.clone(),
        retention_days: startup.settings.agreed(|config| config.retention.metrics_days),
        store: storage.store.clone(),
        ready: storage.schema.clone(),
        executor: executor.clone(),
        resources: workdirs.tree().clone(),
        brokers,
        status_port: config.ports.status,
        internal_port: config.ports.internal,
        live: live_managers,
    };
    if config.testing.database_only {
        Metrics::unstarted(options)
    } else {
        Metrics::start(options, &startup.tasks.services)
    }
}

/// The REST API, before any port serves it.
pub(super) struct Api {
    pub(super) state: Arc<RestParts>,
    /// The routes of the REST API and of the file server.
    pub(super) router: Router,
}

/// Starts snapshots, authentication, the service layer and monitoring. `is_embedded` is set if the node runs inside
/// another program.
pub(super) fn start_api(
    startup: &Startup<'_>,
    components: &Components,
    health: &Health,
    is_embedded: bool,
) -> Result<Api> {
    let config = startup.config;
    let services = &startup.tasks.services;
    let storage = &components.storage;
    let application = &components.application;
    let work_dir = data_dir::create_uploads_dir(&config.data_dir)?;
    data_dir::remove_leftovers(&work_dir, services)?;
    let snapshots = start_snapshots(startup, components, work_dir.clone());
    let trusted_proxies = startup.settings.live(|config| config.trusted_proxies.clone());
    let authenticator = Authenticator::new(storage.store.clone(), services, trusted_proxies)
        .with_ldap(health.ldap.clone())
        .with_bootstrap(storage.schema.clone());
    let file_server = conclave_fileserver::router(FileServer {
        files: storage.files.clone(),
        store: storage.store.clone(),
        authenticator: authenticator.clone(),
        workdirs: application.workdirs.clone(),
        work_dir: work_dir.clone(),
    });
    let service_layer = Services {
        plans: conclave_services::PlanCache::default(),
        agent_manager: Arc::clone(&application.agent_manager),
        ldap: health.ldap.clone(),
        oidc: Oidc::new(storage.store.clone(), storage.secrets.clone()),
        store: storage.store.clone(),
        secrets: storage.secrets.clone(),
        executor: application.executor.clone(),
        logs: storage.messaging.sink.clone(),
        files: storage.files.clone(),
        snapshots,
        cluster: Arc::new(cluster_view(startup, components, health, is_embedded)),
        workflows: startup.settings.live(|config| config.workflows.clone()),
        uploads: startup.settings.live(|config| config.uploads.clone()),
        work_dir,
    };
    let state = Arc::new(RestParts {
        services: service_layer.into(),
        environments: application.environments.clone(),
        python_packages: tokio::sync::OnceCell::new(),
        metrics: Arc::clone(&application.metrics),
        authenticator,
        admission: conclave_rest::Admission::default(),
        bodies: conclave_rest::BodyBudget::default(),
        list_cache: conclave_rest::ListCache::default(),
        active_only: startup
            .settings
            .live(|config| config.status_contract == StatusContract::ActiveOnly),
        tasks: services.clone(),
        shutdown: services.shutdown(),
    });
    state.services.start_cleanup(&state.tasks);
    let registry = &components.control_plane.registry;
    conclave_monitoring::start(&state.services, &storage.schema, registry, services)?;
    let router = conclave_rest::router(state.clone()).merge(conclave_rest::traced(file_server));
    Ok(Api { state, router })
}

fn start_snapshots(startup: &Startup<'_>, components: &Components, work_dir: PathBuf) -> Snapshots {
    let options = SnapshotOptions {
        tree: components.application.workdirs.tree().clone(),
        node_name: startup.config.node.name.clone(),
        store: components.storage.store.clone(),
        files: components.storage.files.clone(),
        secrets: components.storage.secrets.clone(),
        work_dir,
        live: components.application.live_managers.clone(),
    };
    Snapshots::start(options, &startup.tasks.services)
}

fn cluster_view(startup: &Startup<'_>, components: &Components, health: &Health, is_embedded: bool) -> RaftView {
    let control_plane = &components.control_plane;
    RaftView {
        consensus: control_plane.consensus.clone(),
        admin: Arc::clone(&health.admin),
        status: control_plane.status_api.collector(),
        events: control_plane.status_api.events(),
        backup_target: components.storage.backup_target.clone(),
        external_database_host: startup
            .config
            .external_database
            .as_ref()
            .map(|external| external.host.clone()),
        authorities: startup.identity.ca_bundle.clone(),
        tasks: startup.tasks.services.clone(),
        is_embedded,
    }
}

/// Starts the drill schedule if there is one. Returns the target through which drills inject faults into this node.
pub(super) fn start_drills(
    startup: &Startup<'_>,
    components: &Components,
    config_file: Option<PathBuf>,
) -> Result<DrillTarget> {
    let services = &startup.tasks.services;
    let control_plane = &components.control_plane;
    let target = DrillTarget {
        status: control_plane.status_api.collector(),
        consensus: control_plane.consensus.clone(),
        identity: startup.identity.clone(),
        store: components.storage.store.clone(),
        database: control_plane.database.managed().cloned(),
        broker: components.storage.messaging.broker.clone(),
        program: startup.program.to_owned(),
        config_file,
        tasks: services.clone(),
    };
    let identity = startup.identity.clone();
    let consensus = control_plane.consensus.clone();
    let start_schedule = move |config: &NodeConfig, tasks: &Tasks| {
        if let Some(schedule) = &config.drills.schedule {
            let runner = conclave_drill::Runner::new(config, identity.clone())?;
            DrillSchedule::parse(schedule)?.start(runner, &consensus, tasks);
        }
        Ok(())
    };
    let settings = &startup.settings;
    settings.restart_on_change(
        "drill settings",
        services,
        |config| config.drills.clone(),
        start_schedule,
    )?;
    Ok(target)
}
