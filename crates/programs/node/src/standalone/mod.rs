//! The REST API on a real database, but without a cluster. Tests of validation, permissions and services use it.
//!
//! It has no Raft, failure detection, database proxy, RabbitMQ or InfluxDB. The cluster state is kept in memory, and
//! the management worker starts only if an operation runs.

mod single_node;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use conclave_agent_manager::{AgentManager, AgentManagerOptions};
use conclave_auth::{Authenticator, Ldap, Oidc};
use conclave_cluster_state::NodeId;
use conclave_cluster_state::settings::ADMIN_PASSWORD_HASH;
use conclave_config::NodeConfig;
use conclave_consensus::{InMemoryStateLog, StateLog, identity_dir};
use conclave_executor::{Executor, ExecutorOptions};
use conclave_fileserver::FileServer;
use conclave_filesync::{FileSync, FileSyncOptions};
use conclave_messaging::BrokerCredentials;
use conclave_metrics::{Metrics, MetricsOptions};
use conclave_net::{NodeIdentity, ServerTls, serve};
use conclave_plugins::PluginEnvironments;
use conclave_rest::{RestParts, RestState};
use conclave_runtime::Tasks;
use conclave_secrets::Secrets;
use conclave_services::{Services, StoredResources};
use conclave_snapshots::{SnapshotOptions, Snapshots};
use conclave_store::Store;
use conclave_workdirs::Workdirs;
use conclave_worker::ManagementWorker;
use tokio::sync::watch;

use crate::listeners::Listeners;
use crate::messaging::Messaging;
use crate::operations;
use crate::secrets::RaftSettings;
use crate::startup::workflow_settings;
use crate::view::constant;
use single_node::SingleNode;

/// Serves the REST API and the file server until `tasks` stop. The store must have the current schema, and the
/// configuration must set `testing.database_only`.
///
/// # Errors
/// Fails if the data directory is not newly initialized, a port is in use, or a component cannot start.
pub async fn serve_standalone_api(config: &NodeConfig, program: &Path, store: Store, tasks: &Tasks) -> Result<()> {
    let listeners = Listeners::bind(config).await?;
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir))?;
    let state_log = InMemoryStateLog::bootstrap(&config.data_dir, NodeId(identity.node_id))?;
    let state = state_log.linearizable().await?;
    let admin_hash = state.setting(&ADMIN_PASSWORD_HASH)?;
    store
        .admin_bootstrap(&admin_hash.context("the cluster has no administrator")?)
        .await?;

    let file_options = FileSyncOptions {
        data_dir: config.data_dir.clone(),
        identity: identity.clone(),
        listener: listeners.files,
    };
    let files = FileSync::start(file_options, Arc::new(state_log.clone()), tasks)?;
    let settings = Arc::new(RaftSettings(Arc::new(state_log.clone())));
    let sandboxes = operations::sandboxes(config, program)?;
    let environments = operations::environments(config, &sandboxes, &store, &files, tasks)?;
    let worker_options = operations::worker_options(config, &identity, program, &state_log, environments.clone())?;
    let node = StandaloneNode {
        secrets: Secrets::new(store.clone(), settings, identity.cluster_key.clone()),
        workdirs: operations::workdirs(config, &sandboxes, &store, &files, &[], tasks)?,
        worker: ManagementWorker::unstarted(worker_options, tasks),
        live: constant(vec![config.node.name.clone()], tasks),
        config,
        program,
        tasks,
        identity,
        store,
        files,
        environments,
    };

    let state = node.rest_state(node.services()?);
    state.services.start_cleanup(tasks);
    let file_server = conclave_fileserver::router(FileServer {
        files: node.files,
        store: node.store,
        authenticator: state.authenticator.clone(),
        workdirs: node.workdirs,
        work_dir: state.work_dir.clone(),
    });
    let public = conclave_rest::router(state.clone()).merge(conclave_rest::traced(file_server));
    let internal = public.clone().merge(conclave_rest::worker_router(state));
    let tls = ServerTls::for_users(&node.identity)?;
    serve(tasks, "rest", listeners.rest, tls.clone(), public);
    crate::listeners::serve_internal(tasks, listeners.internal, &tls, &internal);
    Ok(())
}

/// The components on which the services are built.
struct StandaloneNode<'a> {
    config: &'a NodeConfig,
    program: &'a Path,
    tasks: &'a Tasks,
    identity: NodeIdentity,
    store: Store,
    files: FileSync,
    secrets: Secrets,
    environments: PluginEnvironments,
    workdirs: Workdirs,
    worker: ManagementWorker,
    live: watch::Receiver<Vec<String>>,
}

impl StandaloneNode<'_> {
    fn services(&self) -> Result<Services> {
        let Self {
            config,
            tasks,
            identity,
            store,
            secrets,
            ..
        } = self;
        let work_dir = crate::data_dir::create_uploads_dir(&config.data_dir)?;
        let messaging = Messaging::start(config, identity, store, secrets, &constant(true, tasks), tasks, tasks);
        let agent_options = AgentManagerOptions {
            store: store.clone(),
            secrets: secrets.clone(),
            broker: messaging.broker.clone(),
            brokers: constant(Vec::new(), tasks),
            networks: constant(Default::default(), tasks),
            access: BrokerCredentials::for_managers(identity),
            rest_port: config.ports.internal,
            program: self.program.to_owned(),
            data_dir: config.data_dir.clone(),
            require_host_keys: config.agents.require_host_keys.into(),
        };
        let agent_manager = AgentManager::start(agent_options, tasks);
        let snapshot_options = SnapshotOptions {
            tree: self.workdirs.tree().clone(),
            node_name: config.node.name.clone(),
            store: store.clone(),
            files: self.files.clone(),
            secrets: secrets.clone(),
            work_dir: work_dir.clone(),
            live: self.live.clone(),
        };
        Ok(Services {
            plans: conclave_services::PlanCache::default(),
            executor: self.executor(&agent_manager, &messaging),
            agent_manager,
            ldap: Ldap::new(store.clone(), secrets.clone()),
            oidc: Oidc::new(store.clone(), secrets.clone()),
            store: store.clone(),
            secrets: secrets.clone(),
            logs: messaging.sink,
            files: self.files.clone(),
            snapshots: Snapshots::start(snapshot_options, tasks),
            cluster: Arc::new(SingleNode::new(config, identity)),
            workflows: config.workflows.clone().into(),
            uploads: config.uploads.clone().into(),
            work_dir,
        })
    }

    fn executor(&self, agent_manager: &Arc<AgentManager>, messaging: &Messaging) -> Executor {
        let options = ExecutorOptions {
            manager_name: self.config.node.name.clone(),
            settings: workflow_settings(self.config).into(),
            spread_operations: false,
            agent_manager: Arc::clone(agent_manager),
            concurrent_operations: self.config.workflows.concurrent_operations,
            store: self.store.clone(),
            secrets: self.secrets.clone(),
            worker: self.worker.clone(),
            workdirs: self.workdirs.clone(),
            logs: messaging.sink.clone(),
            lookup: Arc::new(StoredResources {
                store: self.store.clone(),
                secrets: self.secrets.clone(),
            }),
            hooks_file: self.config.workflows.hooks_file.clone().into(),
            live: self.live.clone(),
            drained: constant(Vec::new(), self.tasks),
        };
        Executor::start(options, Vec::new(), self.tasks)
    }

    fn rest_state(&self, services: Services) -> RestState {
        let Self { config, tasks, .. } = self;
        let metrics = Metrics::unstarted(MetricsOptions {
            identity: self.identity.clone(),
            dir: config.data_dir.join("influxdb"),
            account: config.accounts.influxdb.clone(),
            retention_days: None.into(),
            store: self.store.clone(),
            ready: constant(true, tasks),
            executor: services.executor.clone(),
            resources: self.workdirs.tree().clone(),
            brokers: constant(Vec::new(), tasks),
            status_port: config.ports.status,
            internal_port: config.ports.internal,
            live: self.live.clone(),
        });
        let authenticator = Authenticator::new(self.store.clone(), tasks, config.trusted_proxies.clone());
        Arc::new(RestParts {
            authenticator: authenticator.with_ldap(services.ldap.clone()),
            services: services.into(),
            environments: self.environments.clone(),
            python_packages: tokio::sync::OnceCell::new(),
            metrics,
            admission: conclave_rest::Admission::default(),
            bodies: conclave_rest::BodyBudget::default(),
            list_cache: conclave_rest::ListCache::default(),
            active_only: false.into(),
            tasks: Tasks::clone(tasks),
            shutdown: tasks.shutdown(),
        })
    }
}
