//! One node: wires the parts together, and nothing more.
//!
//! The only crate that knows all parts. It binds every port before it starts anything, starts the parts from the substrate
//! upwards, and stops them in the opposite order.

mod archive;
mod backlog;
mod bootstrap;
mod database;
mod disk;
mod folder;
mod links;
mod listeners;
mod log_bundles;
mod loopback;
mod messages;
mod operations;
mod plugin_supplies;
mod report;
mod requests;
pub mod restart;
mod secrets;
mod switches;
mod view;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_auth::{Authenticator, Ldap};
use conclave_catalog::NodePorts;
use conclave_config::{Election, NodeConfig, StatusContract};
use conclave_consensus::{AdminClient, Consensus, Profile, StartOptions, identity_dir};
use conclave_console::ConsoleOptions;
use conclave_consul_api::{ConsulApi, ConsulApiOptions};
use conclave_executor::{Executor, ExecutorOptions};
use conclave_fileserver::FileServer;
use conclave_filesync::{FileSync, FileSyncOptions};
use conclave_fleet::{Fleet, FleetOptions};
use conclave_gossip::detector::Facts;
use conclave_gossip::{Gossip, GossipOptions};
use conclave_messaging::{Access, Broker};
use conclave_metrics::{Metrics, MetricsOptions};
use conclave_net::{NodeIdentity, ServerTls, serve};
use conclave_rest::RestParts;
use conclave_runtime::{Lane, Shutdown, StopReport, Tasks};
use conclave_secrets::Secrets;
use conclave_snapshots::{SnapshotOptions, Snapshots};
use conclave_store::{Store, StoreOptions};
use conclave_workdirs::Workdirs;
use conclave_workflow::Settings;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use archive::Archive;
use database::Base;
pub use folder::{DataFolder, check_name, check_way};
use listeners::Listeners;
use messages::Messages;
use report::Reporter;
use view::{FileResources, RaftView, live_managers};

/// What has not stopped by then is left behind.
const STOP_DEADLINE: Duration = Duration::from_secs(25);
const STORE_CONNECTIONS: usize = 24;
/// How often a store that holds back is looked at: requests end within milliseconds.
const QUIET_LOOK: Duration = Duration::from_millis(3);
/// How long a request waits through a failover.
const STORE_PATIENCE: Duration = Duration::from_secs(10);

/// The ports that the cluster is told of.
pub fn told_ports(config: &NodeConfig) -> NodePorts {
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

/// Why a node has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// It was told to, or is no member any more.
    Stopped,
    /// It is to start again: an operator restarts the cluster node by node.
    Restart,
}

/// Runs the node until it is told to stop by SIGTERM or SIGINT, or to restart; a second signal ends it at once.
///
/// # Errors
/// When the node has no identity, a port is in use, or a part cannot start.
pub fn run(config: NodeConfig, program: &Path) -> Result<Ended> {
    let (substrate, services) = (Lane::Substrate.runtime()?, Lane::Services.runtime()?);
    substrate.block_on(async {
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
pub fn run_embedded(config: NodeConfig, program: &Path, stop: &Shutdown) -> Result<Ended> {
    let (substrate, services) = (Lane::Substrate.runtime()?, Lane::Services.runtime()?);
    // Only the first call resolves, because a second stop request would abort the orderly shutdown.
    let mut stop = Some(stop);
    let requested = async || match stop {
        Some(signal) => {
            signal.requested().await;
            stop = None;
        }
        None => std::future::pending().await,
    };
    substrate.block_on(run_until(config, program, services.handle(), requested))
}

async fn run_until(
    config: NodeConfig,
    program: &Path,
    lane: &Handle,
    mut stop_request: impl AsyncFnMut(),
) -> Result<Ended> {
    conclave_net::install_crypto_provider();
    let listeners = Listeners::bind(&config).await?;
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir)).with_context(|| {
        format!(
            "{} has no node identity: run `conclave cluster init` or `conclave cluster join` first",
            config.data_dir.display()
        )
    })?;
    let _folder = DataFolder::take(&config.data_dir)?;
    check_name(&config, &identity)?;
    check_way(&config)?;
    tracing::info!(
        node = identity.name,
        id = identity.node_id,
        cluster = identity.cluster_id,
        "starting node"
    );
    // They stop one after the other: nothing loses the database or the broker that it still writes to.
    let owners = Owners {
        substrate: Tasks::new("substrate"),
        directory: Tasks::new("directory"),
        stores: Tasks::on(lane, "stores"),
        services: Tasks::on(lane, "services"),
    };
    let mut node = start_node(&config, program, identity, listeners, lane, &owners).await?;
    let mut ended = Ended::Stopped;
    tokio::select! {
        () = stop_request() => {}
        Ok(_) = node.restart.wait_for(|restart| *restart) => ended = Ended::Restart,
        () = removed(&node.consensus) => tracing::warn!(
            "this node has been removed from its cluster and is stopping; wipe its data directory before it joins \
             a cluster again"
        ),
    }
    tracing::info!("stopping");
    if ended == Ended::Restart {
        // Its start takes longer than all the rest of a restart.
        node.broker.leave_running();
    }
    let orderly = async {
        tokio::join!(
            owners.services.stop(STOP_DEADLINE),
            owners.directory.stop(STOP_DEADLINE)
        );
        node.database.drain().await;
        let reports = tokio::join!(owners.stores.stop(STOP_DEADLINE), owners.substrate.stop(STOP_DEADLINE));
        node.consensus.stop().await;
        reports
    };
    tokio::select! {
        reports = orderly => if reports != (StopReport::Clean, StopReport::Clean) {
            tracing::warn!("some tasks did not stop in time");
        },
        () = stop_request() => {
            tracing::warn!("received a second signal; stopping immediately");
            ended = Ended::Stopped;
        }
    }
    Ok(ended)
}

/// While the database is to change its primary as planned: tells it when everything has ended that was begun before.
async fn tell_when_quiet(
    store: Store,
    mut hold: watch::Receiver<bool>,
    quiet: watch::Sender<bool>,
    shutdown: Shutdown,
) {
    while !shutdown.is_requested() {
        let held = *hold.borrow_and_update();
        quiet.send_replace(held && store.is_quiet());
        let pause = if held { QUIET_LOOK } else { Duration::MAX };
        tokio::select! {
            () = shutdown.requested() => return,
            changed = hold.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Resolves when this node has been removed from the cluster.
async fn removed(consensus: &Consensus) {
    let (mut state, me) = (consensus.state(), consensus.me());
    let gone = state.wait_for(|state| state.has_left(me));
    if gone.await.is_err() {
        // The group has stopped, and this process is about to.
        std::future::pending::<()>().await;
    }
}

/// What tells a node to stop.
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

    /// Waits for the next one. Those that came since the last time count.
    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// The parts of a node that are asked for something when it ends.
struct Node {
    consensus: Consensus,
    database: Base,
    broker: Broker,
    /// Turns true when an operator has ordered a restart.
    restart: watch::Receiver<bool>,
}

/// Who owns the node's tasks, in the order of their start.
struct Owners {
    /// Consensus, failure detection, the database, answers to peers: on threads that nothing else holds.
    substrate: Tasks,
    /// The Consul API and the cluster's status, on the same threads: others judge by them who is alive.
    directory: Tasks,
    /// Files and messages, on the threads of the services.
    stores: Tasks,
    services: Tasks,
}

async fn start_node(
    config: &NodeConfig,
    program: &Path,
    identity: NodeIdentity,
    listeners: Listeners,
    lane: &Handle,
    owners: &Owners,
) -> Result<Node> {
    let Owners {
        substrate,
        directory,
        stores,
        services,
    } = owners;
    let reporter = Arc::new(OnceLock::<Reporter>::new());
    let source = Arc::clone(&reporter);
    let options = StartOptions {
        data_dir: config.data_dir.clone(),
        identity: identity.clone(),
        peer_address: format!("{}:{}", config.node.address, config.ports.peer),
        profile: match config.election {
            Election::Lan => Profile::Lan,
            Election::Cautious => Profile::Cautious,
        },
        report: Arc::new(move || source.get().map_or(serde_json::Value::Null, Reporter::report)),
    };
    let (consensus, routes) = conclave_consensus::start(options, substrate).await?;
    folder::check_address(config, &identity, &consensus.state().borrow())?;
    let (database, login, database_routes) = Base::start(
        config,
        &identity,
        listeners.proxy,
        listeners.relay,
        &consensus,
        substrate,
    )?;
    let facts_source = Arc::clone(&reporter);
    let gossip_options = GossipOptions {
        identity: identity.clone(),
        socket: listeners.datagrams,
        listener: listeners.gossip,
        facts: Arc::new(move || Facts {
            load: links::load(),
            faults: facts_source.get().map_or(0, Reporter::faults),
        }),
    };
    let gossip = Gossip::start(gossip_options, &consensus, substrate)?;
    let consul_options = ConsulApiOptions {
        identity: identity.clone(),
        session_ttl_min: config.consul.session_ttl_min(),
    };
    let (consul_api, directory_routes) = ConsulApi::start(consul_options, &consensus, directory)?;
    let peer_tls = ServerTls::for_peers_and_joiners(&identity)?;
    serve(
        substrate,
        "peers",
        listeners.peer,
        peer_tls,
        routes.merge(database_routes).merge(directory_routes).into_router(),
    );
    // What follows connects from the threads of the services.
    let _lane = lane.enter();
    let archive = Archive::start(config, database.own(), &consensus, services)?;
    let file_options = FileSyncOptions {
        data_dir: config.data_dir.clone(),
        identity: identity.clone(),
        listener: listeners.files,
    };
    let files = FileSync::start(file_options, &consensus, stores)?;
    let hold = database.holds(services);
    let store = Store::open(&StoreOptions {
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: login.user,
        password: login.password,
        database: login.database,
        connections: STORE_CONNECTIONS,
        patience: STORE_PATIENCE,
        hold: hold.clone(),
    })?;
    if let Some(own) = database.own() {
        services.spawn(
            "quiet store",
            tell_when_quiet(store.clone(), hold, own.quiet(), services.shutdown()),
        );
    }
    let schema = bootstrap::start(store.clone(), consensus.clone(), database.own().cloned(), services);
    let settings = Arc::new(secrets::RaftSettings(consensus.clone()));
    let secrets = Secrets::new(store.clone(), settings, identity.cluster_key.clone());
    services.spawn(
        "secrets",
        secrets::rotate_while_leader(secrets.clone(), consensus.clone(), services.shutdown()),
    );
    let standing = switches::follow(consensus.clone(), store.clone(), schema.clone(), services);
    let messages = Messages::start(config, &identity, &store, &schema, stores, services);
    let live = live_managers(&consensus, services);
    let brokers = view::brokers(&consensus, services);
    // Without the static one, this program is the agent's too, for hosts with as new a C library.
    let agent = Some(program.with_file_name(conclave_agent_protocol::PROGRAM)).filter(|agent| agent.exists());
    let fleet = FleetOptions {
        store: store.clone(),
        secrets: secrets.clone(),
        broker: messages.broker.clone(),
        brokers: brokers.clone(),
        access: Access::of_managers(&identity),
        rest_port: config.ports.internal,
        program: agent.unwrap_or_else(|| program.to_owned()),
        require_host_keys: config.agents.require_host_keys,
    };
    let fleet = Fleet::start(fleet, services);
    let (executor, workdirs) = start_executor(
        config, &identity, program, &store, &secrets, &files, &live, &messages, &fleet, services,
    )?;
    let metrics = MetricsOptions {
        identity: identity.clone(),
        folder: config.data_dir.join("influxdb"),
        account: config.accounts.influxdb.clone(),
        days: config.retention.metrics_days,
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
    let reporting = Reporter::start(
        config, &identity, &consensus, &database, archive, &files, &gossip, &messages, &secrets, &executor, &metrics,
        schema, &store, services,
    );
    let requests = reporting.requests.clone();
    // It is set once, here.
    let _first = reporter.set(reporting);
    let user_tls = ServerTls::for_users(&identity)?;
    serve(
        directory,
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
    folder::clear(&work_dir, services)?;
    let admin = AdminClient::new(identity.clone(), &config.node.address.to_string(), config.ports.peer)?;
    let snapshots = Snapshots::start(
        SnapshotOptions {
            me: config.node.name.clone(),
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
        intake: conclave_intake::Intake::new(store.clone(), files.clone(), secrets.clone(), work_dir.clone()),
        metrics,
        fleet,
        authenticator,
        ldap,
        admission: conclave_rest::Admission::default(),
        pages: conclave_rest::RecentPages::default(),
        store: store.clone(),
        secrets,
        executor,
        logs: messages.outlet.clone(),
        files,
        snapshots,
        cluster: Arc::new(RaftView {
            consensus: consensus.clone(),
            admin: Arc::new(admin),
            events: consul_api.events(),
            depot: config
                .backup
                .as_ref()
                .map(|backup| conclave_backup::Depot::open(&backup.target, &backup.s3))
                .transpose()?,
            authorities: identity.authorities.clone(),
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
    let influxdb = conclave_rest::as_influxdb(state.clone());
    services.spawn(
        "metrics queries",
        loopback::metrics(local(config.ports.metrics), influxdb, services.shutdown()),
    );
    let gets_through = move || reporter.get().is_some_and(Reporter::lines_get_through);
    services.spawn(
        "log probe",
        loopback::logs_probe(local(config.ports.logs_probe), gets_through, services.shutdown()),
    );
    let rest = requests.count(rest);
    let console = ConsoleOptions {
        standing,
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
        rest.merge(conclave_rest::for_agents(state)),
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
    let (order, restart) = watch::channel(false);
    services.spawn(
        "restart requests",
        restart::obey(
            config.data_dir.clone(),
            consensus.clone(),
            database.own().cloned(),
            order,
            services.shutdown(),
        ),
    );
    Ok(Node {
        consensus,
        database,
        broker: messages.broker,
        restart,
    })
}

#[expect(clippy::too_many_arguments, reason = "it only wires parts together")]
fn start_executor(
    config: &NodeConfig,
    identity: &NodeIdentity,
    program: &Path,
    store: &Store,
    secrets: &Secrets,
    files: &FileSync,
    live: &watch::Receiver<Vec<String>>,
    messages: &Messages,
    fleet: &Arc<Fleet>,
    services: &Tasks,
) -> Result<(Executor, Workdirs)> {
    let runner = operations::dispatcher(config, identity, program, store, files, services)?;
    let workdirs = operations::workdirs(config, &runner, store, files, services)?;
    let options = ExecutorOptions {
        me: config.node.name.clone(),
        settings: Settings {
            max_retries: config.workflows.task_retries,
            retry_interval: config.workflows.task_retry_interval,
            lifecycle_retries: config.workflows.subgraph_retries,
            wait_after_fail: 600.0,
            is_dry_run: false,
        },
        spread_operations: config.workflows.spread_operations,
        fleet: Arc::clone(fleet),
        concurrent_operations: config.workflows.concurrent_operations,
        store: store.clone(),
        secrets: secrets.clone(),
        runner,
        workdirs: workdirs.clone(),
        logs: messages.outlet.clone(),
        resources: Arc::new(FileResources(files.clone())),
        live: live.clone(),
    };
    Ok((Executor::start(options, services), workdirs))
}
