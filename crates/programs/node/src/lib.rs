//! Wires the components of one node together.
//!
//! This is the only crate that depends on all components. It binds every port before it starts anything, starts the
//! components from the control plane upwards, and stops them in reverse order.

mod archive;
mod backlog;
mod bootstrap;
mod data_dir;
mod database;
mod disk;
mod links;
mod listeners;
mod log_bundles;
mod loopback;
mod messaging;
mod operations;
mod plugin_source;
mod primary_changes;
mod report;
mod request_metrics;
pub mod restart;
mod secrets;
mod view;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_agent_manager::{AgentManager, AgentManagerOptions};
use conclave_auth::{Authenticator, Ldap};
use conclave_cluster_state::NodePorts;
use conclave_config::{Election, NodeConfig, StatusContract};
use conclave_consensus::{AdminClient, Consensus, Profile, StartOptions, identity_dir};
use conclave_console::ConsoleOptions;
use conclave_consul_api::{ConsulApi, ConsulApiOptions};
use conclave_executor::{Executor, ExecutorOptions};
use conclave_fileserver::FileServer;
use conclave_filesync::{FileSync, FileSyncOptions};
use conclave_gossip::detector::HealthSummary;
use conclave_gossip::{Gossip, GossipOptions};
use conclave_messaging::{Broker, BrokerCredentials};
use conclave_metrics::{Metrics, MetricsOptions};
use conclave_net::{NodeIdentity, ServerTls, serve};
use conclave_rest::RestParts;
use conclave_runtime::{RuntimeKind, Shutdown, StopReport, Tasks};
use conclave_secrets::Secrets;
use conclave_snapshots::{SnapshotOptions, Snapshots};
use conclave_store::{Store, StoreOptions};
use conclave_workflow::Settings;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use archive::Archive;
pub use archive::{backup_options, postgres_programs};
pub use data_dir::{DataDirectoryLock, check_data_dir_access, check_name};
use database::DatabaseBackend;
use listeners::Listeners;
use messaging::Messaging;
pub use operations::run_worker;
use report::HealthReporter;
use view::{FileResources, RaftView, live_managers};

/// Shutdown timeout for each task group. Tasks that are still running afterwards are abandoned.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
const STORE_CONNECTIONS: usize = 24;
/// Interval for checking whether a paused store has become idle. It is short because requests finish within
/// milliseconds.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// Maximum time for which a database request waits for a failover.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the ports that this node advertises to the cluster.
pub fn advertised_ports(config: &NodeConfig) -> NodePorts {
    let ports = &config.ports;
    NodePorts {
        rest: ports.rest,
        internal: ports.internal,
        broker: ports.broker,
        database: ports.database,
        peer: ports.peer,
        status: ports.status,
        files: ports.files,
        gossip: ports.gossip,
    }
}

/// The reason why a node stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The node received a stop request or was removed from the cluster.
    Stopped,
    /// The node must start again, as part of a rolling restart.
    Restart,
}

/// Runs the node until it receives SIGTERM, SIGINT or a restart request. A second signal stops it immediately.
///
/// # Errors
/// Fails if the node has no identity, a port is in use, or a component cannot start.
pub fn run(config: NodeConfig, program: &Path) -> Result<ExitReason> {
    let (control_plane, services) = (
        RuntimeKind::ControlPlane.build_runtime()?,
        RuntimeKind::Services.build_runtime()?,
    );
    control_plane.block_on(async {
        // The handlers are installed first, so that a signal during startup does not leave PostgreSQL running.
        let mut signals = Signals::listen()?;
        let signalled = async || signals.next().await;
        run_until(config, program, services.handle(), signalled).await
    })
}

/// Runs a node inside the calling process until `stop` is requested, and blocks the calling thread. The API tests use this.
///
/// # Errors
/// The same as [`run`].
pub fn run_embedded(config: NodeConfig, program: &Path, stop: &Shutdown) -> Result<ExitReason> {
    let (control_plane, services) = (
        RuntimeKind::ControlPlane.build_runtime()?,
        RuntimeKind::Services.build_runtime()?,
    );
    // Only the first call resolves, because a second stop request would abort the orderly shutdown.
    let mut stop = Some(stop);
    let requested = async || match stop {
        Some(signal) => {
            signal.requested().await;
            stop = None;
        }
        None => std::future::pending().await,
    };
    control_plane.block_on(run_until(config, program, services.handle(), requested))
}

async fn run_until(
    config: NodeConfig,
    program: &Path,
    services_runtime: &Handle,
    mut stop_request: impl AsyncFnMut(),
) -> Result<ExitReason> {
    conclave_net::install_crypto_provider();
    // An invalid schedule must be reported before PostgreSQL starts.
    config.backup.as_ref().map(archive::schedule).transpose()?;
    let listeners = Listeners::bind(&config).await?;
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir)).with_context(|| {
        format!(
            "{} has no node identity: run `conclave cluster init` or `conclave cluster join` first",
            config.data_dir.display()
        )
    })?;
    let _dir = DataDirectoryLock::acquire(&config.data_dir)?;
    check_name(&config, &identity)?;
    check_data_dir_access(&config)?;
    tracing::info!(
        node = identity.name,
        id = identity.node_id,
        cluster = identity.cluster_id,
        "starting node"
    );
    // The groups stop in sequence, so that no task loses the database or the broker while it is still writing.
    let task_groups = TaskGroups {
        control_plane: Tasks::new("substrate"),
        consul: Tasks::new("directory"),
        stores: Tasks::on_runtime(services_runtime, "stores"),
        services: Tasks::on_runtime(services_runtime, "services"),
    };
    let mut node = start_node(&config, program, identity, listeners, services_runtime, &task_groups).await?;
    let mut exit_reason = ExitReason::Stopped;
    tokio::select! {
        () = stop_request() => {}
        Ok(_) = node.restart.wait_for(|restart| *restart) => exit_reason = ExitReason::Restart,
        () = wait_until_removed(&node.consensus) => tracing::warn!(
            "this node has been removed from its cluster and is stopping; wipe its data directory before it joins \
             a cluster again"
        ),
    }
    tracing::info!("stopping");
    if exit_reason == ExitReason::Restart {
        // The broker keeps running, because starting it takes longer than the rest of the restart.
        node.broker.leave_running();
    }
    let graceful_shutdown = async {
        tokio::join!(
            task_groups.services.stop(STOP_TIMEOUT),
            task_groups.consul.stop(STOP_TIMEOUT)
        );
        node.database.drain().await;
        let reports = tokio::join!(
            task_groups.stores.stop(STOP_TIMEOUT),
            task_groups.control_plane.stop(STOP_TIMEOUT)
        );
        node.consensus.stop().await;
        reports
    };
    tokio::select! {
        reports = graceful_shutdown => if reports != (StopReport::Clean, StopReport::Clean) {
            tracing::warn!("some tasks did not stop in time");
        },
        () = stop_request() => {
            tracing::warn!("received a second signal; stopping immediately");
            exit_reason = ExitReason::Stopped;
        }
    }
    Ok(exit_reason)
}

/// During a planned switchover, notifies the database once all requests that started earlier have finished.
async fn notify_when_store_idle(
    store: Store,
    mut hold: watch::Receiver<bool>,
    idle: watch::Sender<bool>,
    shutdown: Shutdown,
) {
    while !shutdown.is_requested() {
        let held = *hold.borrow_and_update();
        idle.send_replace(held && store.is_idle());
        let pause = if held { IDLE_POLL_INTERVAL } else { Duration::MAX };
        tokio::select! {
            () = shutdown.requested() => return,
            changed = hold.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Resolves when this node has been removed from the cluster.
async fn wait_until_removed(consensus: &Consensus) {
    let (mut state, me) = (consensus.state(), consensus.me());
    let removal = state.wait_for(|state| state.has_left(me));
    if removal.await.is_err() {
        // Raft has stopped, so the process is about to exit.
        std::future::pending::<()>().await;
    }
}

/// The signals that stop a node.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn listen() -> Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal. A signal that arrived since the previous call also counts.
    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// The components that the shutdown sequence needs.
struct RunningNode {
    consensus: Consensus,
    database: DatabaseBackend,
    broker: Broker,
    /// Becomes `true` when an operator requests a restart.
    restart: watch::Receiver<bool>,
}

/// The node's task groups, in startup order.
struct TaskGroups {
    /// Consensus, failure detection, the database and peer RPCs. They run on the dedicated control-plane runtime.
    control_plane: Tasks,
    /// The Consul API and the cluster status. They also run on the control-plane runtime, because clients use them to
    /// decide which nodes are alive.
    consul: Tasks,
    /// File replication and messaging, which run on the services runtime.
    stores: Tasks,
    services: Tasks,
}

async fn start_node(
    config: &NodeConfig,
    program: &Path,
    identity: NodeIdentity,
    listeners: Listeners,
    services_runtime: &Handle,
    task_groups: &TaskGroups,
) -> Result<RunningNode> {
    let TaskGroups {
        control_plane,
        consul,
        stores,
        services,
    } = task_groups;
    let reporter = Arc::new(OnceLock::<HealthReporter>::new());
    let source = Arc::clone(&reporter);
    let options = StartOptions {
        data_dir: config.data_dir.clone(),
        identity: identity.clone(),
        peer_address: format!("{}:{}", config.node.address, config.ports.peer),
        profile: match config.election {
            Election::Lan => Profile::Lan,
            Election::Cautious => Profile::Cautious,
        },
        report: Arc::new(move || source.get().map_or(serde_json::Value::Null, HealthReporter::report)),
    };
    let (consensus, routes) = conclave_consensus::start(options, control_plane).await?;
    data_dir::check_address(config, &identity, &consensus.state().borrow())?;
    let (database, login, database_routes) = DatabaseBackend::start(
        config,
        &identity,
        listeners.proxy,
        listeners.relay,
        &consensus,
        control_plane,
    )?;
    let facts_source = Arc::clone(&reporter);
    let gossip_options = GossipOptions {
        identity: identity.clone(),
        socket: listeners.datagrams,
        listener: listeners.gossip,
        facts: Arc::new(move || HealthSummary {
            load: links::load_average(),
            faults: facts_source.get().map_or(0, HealthReporter::unhealthy_count),
        }),
    };
    let gossip = Gossip::start(gossip_options, &consensus, control_plane)?;
    let consul_options = ConsulApiOptions {
        identity: identity.clone(),
        session_ttl_min: config.consul.session_ttl_min(),
    };
    let (consul_api, consul_routes) = ConsulApi::start(consul_options, &consensus, consul)?;
    let peer_tls = ServerTls::for_peers_and_joiners(&identity)?;
    serve(
        control_plane,
        "peers",
        listeners.peer,
        peer_tls,
        routes.merge(database_routes).merge(consul_routes).into_router(),
    );
    // The components below open their connections on the services runtime.
    let _runtime_guard = services_runtime.enter();
    let file_options = FileSyncOptions {
        data_dir: config.data_dir.clone(),
        identity: identity.clone(),
        listener: listeners.files,
    };
    let files = FileSync::start(file_options, &consensus, stores)?;
    let archive = Archive::start(config, &identity, database.managed(), &consensus, &files, services)?;
    let hold = database.holds(services);
    let store = Store::open(&StoreOptions {
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: login.user,
        password: login.password,
        database: login.database,
        connections: STORE_CONNECTIONS,
        timeout: STORE_TIMEOUT,
        pause: hold.clone(),
    })?;
    if let Some(managed) = database.managed() {
        services.spawn(
            "quiet store",
            notify_when_store_idle(store.clone(), hold, managed.quiesced(), services.shutdown()),
        );
    }
    let schema = bootstrap::start(store.clone(), consensus.clone(), database.managed().cloned(), services);
    let settings = Arc::new(secrets::RaftSettings(consensus.clone()));
    let secrets = Secrets::new(store.clone(), settings, identity.cluster_key.clone());
    services.spawn(
        "secrets",
        secrets::rotate_while_leader(secrets.clone(), consensus.clone(), services.shutdown()),
    );
    let failover_state = primary_changes::track(consensus.clone(), store.clone(), schema.clone(), services);
    let messages = Messaging::start(config, &identity, &store, &secrets, &schema, stores, services);
    let live = live_managers(&consensus, services);
    let brokers = view::brokers(&consensus, services);
    // If the static agent binary is missing, this program is used as the agent. That only works on hosts whose C
    // library is at least as new.
    let agent = Some(program.with_file_name(conclave_agent_protocol::PROGRAM)).filter(|agent| agent.exists());
    let agent_manager = AgentManagerOptions {
        store: store.clone(),
        secrets: secrets.clone(),
        broker: messages.broker.clone(),
        brokers: brokers.clone(),
        access: BrokerCredentials::for_managers(&identity),
        rest_port: config.ports.internal,
        program: agent.unwrap_or_else(|| program.to_owned()),
        require_host_keys: config.agents.require_host_keys,
    };
    let agent_manager = AgentManager::start(agent_manager, services);
    let sandboxes = operations::sandboxes(config, program)?;
    for (protection, reason) in sandboxes.missing() {
        tracing::warn!(protection, "{reason}");
    }
    let environments = operations::environments(config, &sandboxes, &store, &files, services)?;
    let (worker, inherited) = operations::worker(config, &identity, program, &consensus, environments, stores).await?;
    let workdirs = operations::workdirs(config, &sandboxes, &store, &files, services)?;
    let options = ExecutorOptions {
        manager_name: config.node.name.clone(),
        settings: workflow_settings(config),
        spread_operations: config.workflows.spread_operations,
        agent_manager: Arc::clone(&agent_manager),
        concurrent_operations: config.workflows.concurrent_operations,
        store: store.clone(),
        secrets: secrets.clone(),
        worker,
        workdirs: workdirs.clone(),
        logs: messages.sink.clone(),
        resources: Arc::new(FileResources(files.clone())),
        live: live.clone(),
        drained: view::drained_managers(&consensus, services),
    };
    let executor = Executor::start(options, inherited, services);
    let metrics = MetricsOptions {
        identity: identity.clone(),
        dir: config.data_dir.join("influxdb"),
        account: config.accounts.influxdb.clone(),
        retention_days: config.retention.metrics_days,
        store: store.clone(),
        ready: schema.clone(),
        executor: executor.clone(),
        resources: Arc::new(FileResources(files.clone())),
        brokers,
        status_port: config.ports.status,
        live: live.clone(),
    };
    let metrics = if config.testing.database_only {
        Metrics::unstarted(metrics)
    } else {
        Metrics::start(metrics, services)
    };
    let reporting = HealthReporter::start(
        config, &identity, &consensus, &database, archive, &files, &gossip, &messages, &secrets, &executor, &metrics,
        schema, &store, &sandboxes, services,
    );
    let requests = reporting.requests.clone();
    // This is the only place that sets the value, so it cannot fail.
    let _ignored = reporter.set(reporting);
    let user_tls = ServerTls::for_users(&identity)?;
    serve(
        consul,
        "status",
        listeners.status,
        ServerTls::for_users_and_peers(&identity)?,
        consul_api.router(),
    );
    if config.ports.redirect.is_some() {
        tracing::warn!("ports.redirect has no effect: remove it from the configuration");
    }
    let work_dir = config.data_dir.join("uploads");
    std::fs::create_dir_all(&work_dir).with_context(|| format!("create {}", work_dir.display()))?;
    data_dir::remove_leftovers(&work_dir, services)?;
    let admin = AdminClient::new(identity.clone(), &config.node.address.to_string(), config.ports.peer)?;
    let snapshots = Snapshots::start(
        SnapshotOptions {
            node_name: config.node.name.clone(),
            store: store.clone(),
            files: files.clone(),
            secrets: secrets.clone(),
            work_dir: work_dir.clone(),
            live,
        },
        services,
    );
    let ldap = Ldap::new(store.clone(), secrets.clone());
    let authenticator =
        Authenticator::new(store.clone(), services, config.trusted_proxies.clone()).with_ldap(ldap.clone());
    let file_server = conclave_fileserver::router(FileServer {
        files: files.clone(),
        store: store.clone(),
        authenticator: authenticator.clone(),
        workdirs,
        work_dir: work_dir.clone(),
    });
    let state = Arc::new(RestParts {
        resource_service: conclave_services::ResourceService::new(
            store.clone(),
            files.clone(),
            secrets.clone(),
            work_dir.clone(),
        ),
        metrics,
        agent_manager,
        authenticator,
        ldap,
        admission: conclave_rest::Admission::default(),
        bodies: conclave_rest::BodyBudget::default(),
        list_cache: conclave_rest::ListCache::default(),
        store: store.clone(),
        secrets,
        executor,
        logs: messages.sink.clone(),
        files,
        snapshots,
        cluster: Arc::new(RaftView {
            consensus: consensus.clone(),
            admin: Arc::new(admin),
            events: consul_api.events(),
            repository: config
                .backup
                .as_ref()
                .map(|backup| conclave_backup::BackupRepository::open(&backup.target, &backup.s3))
                .transpose()?,
            authorities: identity.ca_bundle.clone(),
            tasks: services.clone(),
        }),
        workflows: config.workflows.clone(),
        work_dir,
        allowed_addresses: config.uploads.allowed_addresses.as_slice().into(),
        active_only: config.status_contract == StatusContract::ActiveOnly,
        shutdown: services.shutdown(),
    });
    let rest = conclave_rest::router(state.clone()).merge(file_server);
    let local = |port| std::net::SocketAddr::new(config.loopback(), port);
    let influxdb = conclave_rest::influxdb_router(state.clone());
    services.spawn(
        "metrics queries",
        loopback::metrics(local(config.ports.metrics), influxdb, services.shutdown()),
    );
    let is_log_pipeline_healthy = move || reporter.get().is_some_and(HealthReporter::is_log_pipeline_healthy);
    services.spawn(
        "log probe",
        loopback::logs_probe(
            local(config.ports.logs_probe),
            is_log_pipeline_healthy,
            services.shutdown(),
        ),
    );
    let rest = requests.instrument(rest);
    let console = ConsoleOptions {
        write_availability: failover_state,
        rest: rest.clone(),
        status: consul_api.router(),
        store: store.clone(),
        secret: identity.cluster_key.derive("console"),
    };
    let pages = conclave_console::start(console, services)?;
    serve(
        services,
        "rest",
        listeners.rest,
        user_tls.clone(),
        rest.clone().merge(pages),
    );
    serve(
        services,
        "internal rest",
        listeners.internal,
        user_tls,
        rest.merge(conclave_rest::agent_router(state.clone()))
            .merge(conclave_rest::worker_router(state)),
    );
    services.spawn(
        "log bundles",
        log_bundles::contribute(
            store.clone(),
            config.node.name.clone(),
            config.data_dir.clone(),
            services.shutdown(),
        ),
    );
    let (restart_sender, restart) = watch::channel(false);
    services.spawn(
        "restart requests",
        restart::handle_requests(
            config.data_dir.clone(),
            consensus.clone(),
            database.managed().cloned(),
            restart_sender,
            services.shutdown(),
        ),
    );
    Ok(RunningNode {
        consensus,
        database,
        broker: messages.broker,
        restart,
    })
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
