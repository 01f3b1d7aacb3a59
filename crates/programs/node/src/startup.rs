//! Starts the components of a node, from the control plane upwards.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_agent_manager::{AgentManager, AgentManagerOptions};
use conclave_auth::{Authenticator, Ldap, Oidc};
use conclave_config::{Election, NodeConfig, StatusContract};
use conclave_consensus::{AdminClient, Consensus, Profile, StartOptions};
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
use conclave_runtime::{Shutdown, Tasks, clock, progress};
use conclave_secrets::Secrets;
use conclave_snapshots::{SnapshotOptions, Snapshots};
use conclave_status_api::{StatusApi, StatusCollector, drive_restarts};
use conclave_store::{Store, StoreOptions};
use conclave_worker::ManagementWorker;
use conclave_workflow::Settings;
use prometheus::Registry;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::api_probe::ApiProbe;
use crate::backup::{BackupParts, Backups};
use crate::condition::ConditionReporter;
use crate::database::DatabaseBackend;
use crate::disk::DiskProbe;
use crate::listeners::Listeners;
use crate::load_shedding::LoadShedder;
use crate::messaging::Messaging;
use crate::monitors::Monitors;
use crate::outages::OutageRecorder;
use crate::preflight::Preflight;
use crate::report::{HealthReporter, Memory, RESTART_TASK};
use crate::request_metrics::RequestMetrics;
use crate::servers::Servers;
use crate::store_probe::StoreProbe;
use crate::upgrade::UpgradeDriver;
use crate::view::{RaftView, live_managers};
use crate::{
    bootstrap, condition, data_dir, elections, file_probe, ldap_probe, links, log_bundles, loopback, operations,
    primary_changes, public_ports, restart, retention, secrets, shared_settings, upgrade, view,
};

const STORE_CONNECTIONS: usize = 24;
/// Interval for checking whether a paused store has become idle. It is short because requests finish within
/// milliseconds.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// Maximum time for which a database request waits for a failover.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that the running process and its shutdown need.
pub(crate) struct RunningNode {
    pub(crate) consensus: Consensus,
    pub(crate) admin: Arc<AdminClient>,
    pub(crate) status: StatusCollector,
    pub(crate) database: DatabaseBackend,
    pub(crate) broker: Broker,
    /// Becomes `true` when an operator requests a restart.
    pub(crate) restart: watch::Receiver<bool>,
}

/// The node's task groups, in startup order.
pub(crate) struct TaskGroups {
    /// Consensus, failure detection, the database and peer RPCs. They run on the dedicated control-plane runtime.
    pub(crate) control_plane: Tasks,
    /// The Consul API and the cluster status. They also run on the control-plane runtime, because clients use them to
    /// decide which nodes are alive.
    pub(crate) consul: Tasks,
    /// File replication and messaging, which run on the services runtime.
    pub(crate) stores: Tasks,
    pub(crate) services: Tasks,
}

impl TaskGroups {
    pub(crate) fn all(&self) -> [&Tasks; 4] {
        [&self.control_plane, &self.consul, &self.stores, &self.services]
    }
}

pub(crate) async fn start_node(
    config: &NodeConfig,
    preflight: Preflight,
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
        peer_address: conclave_net::host_port(&config.node.address, config.ports.peer),
        profile: match config.election {
            Election::Lan => Profile::Lan,
            Election::Cautious => Profile::Cautious,
        },
        report: Arc::new(move || serde_json::json!(source.get().map(HealthReporter::report))),
    };
    let (consensus, routes) = conclave_consensus::start(options, control_plane).await?;
    data_dir::check_address(config, &identity, &consensus.state().borrow())?;
    let disk = DiskProbe::start(config.data_dir.clone(), consul);
    let (database, login, database_routes) = DatabaseBackend::start(
        config,
        &identity,
        listeners.proxy,
        listeners.relay,
        &consensus,
        disk.wait_timer(),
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
    let registry = Registry::new();
    let requests = RequestMetrics::register(&registry)?;
    let status_api = StatusApi::start(&consensus, registry.clone(), consul)?;
    let consul_options = ConsulApiOptions {
        registry: registry.clone(),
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
    let files = FileSync::start(file_options, Arc::new(consensus.clone()), stores)?;
    let write_pause = database.holds(services);
    let store_options = StoreOptions {
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: login.user,
        password: login.password,
        database: login.database,
        connections: STORE_CONNECTIONS,
        timeout: STORE_TIMEOUT,
        pause: write_pause.clone(),
    };
    let store = Store::open_for_node(&store_options, &config.node.name)?;
    if let Some(managed) = database.managed() {
        services.spawn_event_loop(
            "quiet store",
            notify_when_store_idle(
                store.clone(),
                write_pause.clone(),
                managed.quiesced(),
                services.shutdown(),
            ),
        );
    }
    let release = upgrade::schema_release(config)?;
    let schema = bootstrap::start(
        store.clone(),
        release.clone(),
        consensus.clone(),
        database.managed().cloned(),
        services,
    );
    let upgrades = UpgradeDriver {
        release,
        data_dir: config.data_dir.clone(),
        consensus: consensus.clone(),
        status: status_api.collector(),
        store: store.clone(),
        schema: schema.clone(),
    };
    upgrades.start(services);
    retention::start(config, &store, &schema, services);
    let backup_parts = BackupParts {
        config,
        identity: &identity,
        database: database.managed(),
        consensus: &consensus,
        files: &files,
        store: &store,
        schema: &schema,
    };
    let backups = Backups::start(&backup_parts, services)?;
    let backup_target = backups.target();
    let settings = Arc::new(secrets::RaftSettings(Arc::new(consensus.clone())));
    let secrets = Secrets::new(store.clone(), settings, identity.cluster_key.clone());
    services.spawn_periodic(
        secrets::ROTATION_TASK,
        secrets::MAX_AGE,
        secrets::rotate_while_leader(secrets.clone(), consensus.clone(), services.shutdown()),
    );
    services.spawn_periodic(
        "vault tokens",
        secrets::MAX_AGE,
        secrets::renew_tokens_while_leader(secrets.clone(), consensus.clone(), services.shutdown()),
    );
    let failover_state = primary_changes::track(consensus.clone(), store.clone(), schema.clone(), services);
    let outages = OutageRecorder {
        node: config.node.name.clone(),
        consensus: consensus.clone(),
        store: store.clone(),
        is_database_external: database.managed().is_none(),
        write_pause: write_pause.clone(),
        schema: schema.clone(),
    };
    outages.start(consul);
    let messages = Messaging::start(config, &identity, &store, &secrets, &schema, stores, services);
    let live = live_managers(&consensus, services);
    let brokers = if config.testing.database_only {
        view::constant(Vec::new(), services)
    } else {
        view::brokers(&consensus, services)
    };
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
    let worker_options = operations::worker_options(config, &identity, program, &consensus, environments.clone())?;
    let started_worker = ManagementWorker::start(worker_options, stores).await;
    let (worker, inherited) = started_worker.context("start the management worker")?;
    let workdirs = operations::workdirs(config, &sandboxes, &store, &files, services)?;
    let options = ExecutorOptions {
        manager_name: config.node.name.clone(),
        settings: workflow_settings(config),
        spread_operations: config.workflows.spread_operations,
        agent_manager: Arc::clone(&agent_manager),
        concurrent_operations: config.workflows.concurrent_operations,
        store: store.clone(),
        secrets: secrets.clone(),
        worker: worker.clone(),
        workdirs: workdirs.clone(),
        logs: messages.sink.clone(),
        lookup: Arc::new(conclave_services::StoredResources {
            store: store.clone(),
            secrets: secrets.clone(),
        }),
        hooks_file: config.workflows.hooks_file.clone(),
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
        resources: workdirs.tree().clone(),
        brokers,
        status_port: config.ports.status,
        live: live.clone(),
    };
    let metrics = if config.testing.database_only {
        Metrics::unstarted(metrics)
    } else {
        Metrics::start(metrics, services)
    };
    operations::start_probe(worker.clone(), services);
    let stuck_after = Duration::from_secs(config.workflows.stuck_after);
    let monitors = Monitors {
        store: StoreProbe::start(store.clone(), write_pause, stuck_after, consul),
        api: ApiProbe::start(store.clone(), schema.clone(), services, consul),
        disk,
        is_file_port_blocked: file_probe::watch(files.clone(), consensus.clone(), services),
    };
    let condition = ConditionReporter {
        consensus: consensus.clone(),
        never_primary: config.database.never_primary,
        database: database.managed().cloned(),
        monitors: monitors.clone(),
    };
    consul.spawn_periodic(
        condition::TASK,
        progress::MAX_AGE,
        consul.until_shutdown(condition.run()),
    );
    let admin = Arc::new(AdminClient::new(
        identity.clone(),
        &config.node.address,
        config.ports.peer,
    )?);
    let restarts = drive_restarts(consensus.clone(), status_api.collector(), Arc::clone(&admin));
    consul.spawn_periodic(RESTART_TASK, progress::MAX_AGE, consul.until_shutdown(restarts));
    let ldap = Ldap::new(store.clone(), secrets.clone());
    let shedder = LoadShedder::new(requests.shed.clone());
    let (user_tls, certificate) = (ServerTls::for_users(&identity)?, preflight.certificate);
    let reporting = HealthReporter {
        identity: identity.clone(),
        started_at: clock::now(),
        max_cluster_version: config.max_cluster_version(),
        configuration: shared_settings::digests(config, &identity),
        operator_certificate: certificate.clone(),
        consensus: consensus.clone(),
        database: database.clone(),
        backups,
        files: files.clone(),
        gossip,
        messaging: messages.clone(),
        secrets: secrets.clone(),
        database_only: config.testing.database_only,
        executor: executor.clone(),
        sandboxes: Arc::clone(&sandboxes),
        metrics: Arc::clone(&metrics),
        schema: schema.clone(),
        monitors,
        is_ldap_unavailable: ldap_probe::watch(ldap.clone(), services),
        elections: elections::watch(consensus.clone(), consul),
        webhooks: status_api.start_history(preflight.webhooks, services),
        servers: Servers {
            postgres: database.managed().map(conclave_postgres::Database::starts),
            rabbitmq: messages.broker.starts(),
            influxdb: metrics.starts(),
            worker: worker.starts(),
        },
        requests: requests.clone(),
        shedder: Arc::clone(&shedder),
        task_groups: task_groups.all().map(Tasks::clone),
        memory: Memory::default(),
    };
    // This is the only place that sets the value, so it cannot fail.
    let _ignored = reporter.set(reporting);
    serve(
        consul,
        "status",
        listeners.status,
        ServerTls::for_users_and_peers(&identity)?.with_public_certificate(&identity, certificate.clone()),
        status_api
            .router(&config.status_api.allowed_origins)
            .merge(consul_api.router()),
    );
    if let Some(certificate) = certificate.clone() {
        services.spawn_periodic(
            "certificate reload",
            progress::MAX_AGE,
            public_ports::reload_certificate(certificate, services.shutdown()),
        );
    }
    if let Some(port) = config.ports.redirect {
        let address = std::net::SocketAddr::new(config.listen_address(), port);
        let redirecting = public_ports::redirect(address, config.ports.rest, config.node.address.to_string());
        let shutdown = services.shutdown();
        services.spawn("redirect", async move { shutdown.run_until(redirecting).await });
    }
    let work_dir = crate::data_dir::create_uploads_dir(&config.data_dir)?;
    data_dir::remove_leftovers(&work_dir, services)?;
    let snapshots = Snapshots::start(
        SnapshotOptions {
            tree: workdirs.tree().clone(),
            node_name: config.node.name.clone(),
            store: store.clone(),
            files: files.clone(),
            secrets: secrets.clone(),
            work_dir: work_dir.clone(),
            live,
        },
        services,
    );
    let authenticator = Authenticator::new(store.clone(), services, config.trusted_proxies.clone())
        .with_ldap(ldap.clone())
        .with_bootstrap(schema.clone());
    let file_server = conclave_fileserver::router(FileServer {
        files: files.clone(),
        store: store.clone(),
        authenticator: authenticator.clone(),
        workdirs,
        work_dir: work_dir.clone(),
    });
    let service_layer = conclave_services::Services {
        agent_manager,
        ldap,
        oidc: Oidc::new(store.clone(), secrets.clone()),
        store: store.clone(),
        secrets,
        executor,
        logs: messages.sink.clone(),
        files,
        snapshots,
        cluster: Arc::new(RaftView {
            consensus: consensus.clone(),
            admin: Arc::clone(&admin),
            status: status_api.collector(),
            events: status_api.events(),
            backup_target,
            authorities: identity.ca_bundle.clone(),
            tasks: services.clone(),
            is_embedded: preflight.config_file.is_none(),
        }),
        workflows: config.workflows.clone(),
        uploads: config.uploads.clone(),
        work_dir,
    };
    let state = Arc::new(RestParts {
        services: service_layer.into(),
        environments,
        python_packages: tokio::sync::OnceCell::new(),
        metrics,
        authenticator,
        admission: conclave_rest::Admission::default(),
        bodies: conclave_rest::BodyBudget::default(),
        list_cache: conclave_rest::ListCache::default(),
        active_only: config.status_contract == StatusContract::ActiveOnly,
        tasks: services.clone(),
        shutdown: services.shutdown(),
    });
    state.services.start_cleanup(&state.tasks);
    conclave_monitoring::start(&state.services, &schema, &registry, services)?;
    let rest = conclave_rest::router(state.clone()).merge(conclave_rest::traced(file_server));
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
        oidc: state.services.oidc.clone(),
        status: status_api.router(&[]),
        store: store.clone(),
        secret: identity.cluster_key.derive("console").into(),
    };
    let pages = conclave_console::start(console, services)?;
    let drills = conclave_drill::DrillTarget {
        status: status_api.collector(),
        consensus: consensus.clone(),
        identity: identity.clone(),
        store: store.clone(),
        database: database.managed().cloned(),
        broker: messages.broker.clone(),
        program: program.to_owned(),
        config_file: preflight.config_file,
        tasks: services.clone(),
    };
    if let Some(schedule) = preflight.drill_schedule {
        let runner = conclave_drill::Runner::new(config, identity.clone())?;
        let scheduled = services.until_shutdown(schedule.run(runner, consensus.clone()));
        services.spawn_periodic("drill schedule", progress::MAX_AGE, scheduled);
    }
    serve(
        services,
        "rest",
        listeners.rest,
        user_tls.clone().with_public_certificate(&identity, certificate.clone()),
        shedder
            .protect(rest.clone().merge(pages))
            .merge(public_ports::ca_download(identity.ca_bundle.clone(), certificate)),
    );
    serve(
        services,
        "internal rest",
        listeners.internal,
        user_tls,
        rest.merge(conclave_rest::agent_router(state.clone()))
            .merge(conclave_rest::worker_router(state))
            .merge(drills.router()),
    );
    services.spawn_periodic(
        "log bundles",
        progress::MAX_AGE,
        log_bundles::contribute(
            store.clone(),
            config.node.name.clone(),
            config.data_dir.clone(),
            services.shutdown(),
        ),
    );
    let (restart_sender, restart) = watch::channel(false);
    services.spawn_event_loop(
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
        admin,
        status: status_api.collector(),
        database,
        broker: messages.broker,
        restart,
    })
}

pub(crate) fn workflow_settings(config: &NodeConfig) -> Settings {
    Settings {
        max_retries: config.workflows.task_retries,
        retry_interval: config.workflows.task_retry_interval,
        lifecycle_retries: config.workflows.subgraph_retries,
        wait_after_fail: 600.0,
        is_dry_run: false,
    }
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
