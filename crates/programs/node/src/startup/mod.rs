//! Starts the components of a node, from the control plane upwards. [`start_node`] lists the stages in their order.

mod control_plane;
mod health;
mod listeners;
mod storage;
mod virtual_ip;
mod workflows;

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Consensus};
use conclave_gossip::Gossip;
use conclave_messaging::Broker;
use conclave_net::{NodeIdentity, ServerTls};
use conclave_runtime::Tasks;
use conclave_status_api::StatusCollector;
use conclave_virtual_ip::VirtualIp;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::application::Application;
use crate::database::DatabaseBackend;
use crate::joining::Joining;
use crate::listeners::Listeners;
use crate::preflight::Preflight;
use crate::{log_bundles, migrations, public_ports, restart};
use conclave_settings::LiveSettings;
use control_plane::{ControlPlane, ControlPlaneSockets};
use health::{Health, ReporterOptions};
use listeners::{ApiPorts, ApiRoutes};
use storage::Storage;

/// The components that the running process and its shutdown need.
pub(crate) struct RunningNode {
    pub(crate) consensus: Consensus,
    pub(crate) admin: Arc<AdminClient>,
    pub(crate) status: StatusCollector,
    pub(crate) database: DatabaseBackend,
    pub(crate) archive_flush: conclave_runtime::Live<Option<conclave_backup::ShutdownFlush>>,
    pub(crate) gossip: Gossip,
    pub(crate) broker: Broker,
    pub(crate) virtual_ip: VirtualIp,
    /// Becomes `true` when an operator requests a restart.
    pub(crate) restart: watch::Receiver<bool>,
}

/// The node's task groups, in startup order.
pub(crate) struct TaskGroups {
    /// Consensus, failure detection, the database and peer RPCs. They run on the dedicated control-plane runtime.
    pub(crate) control_plane: Tasks,
    /// The probes and the virtual IP. They also run on the control-plane runtime, because they decide failovers.
    pub(crate) monitors: Tasks,
    /// The Consul API and the status API, which have their own runtime.
    pub(crate) status_port: Tasks,
    /// File replication, backups and messaging, which run on the services runtime.
    pub(crate) stores: Tasks,
    pub(crate) services: Tasks,
}

impl TaskGroups {
    pub(crate) fn all(&self) -> [&Tasks; 5] {
        [
            &self.control_plane,
            &self.monitors,
            &self.status_port,
            &self.stores,
            &self.services,
        ]
    }
}

/// The inputs that every stage of the startup needs.
struct Startup<'a> {
    /// The configuration at the start. Keys that change without a restart must be read from `settings`.
    config: &'a NodeConfig,
    settings: LiveSettings,
    /// The path of this executable.
    program: &'a Path,
    identity: &'a NodeIdentity,
    tasks: &'a TaskGroups,
}

/// The components of the first three stages, on which health reporting and the API are built.
struct Components {
    control_plane: ControlPlane,
    storage: Storage,
    application: Application,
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
    let startup = Startup {
        config,
        settings: LiveSettings::new(config, &identity.cluster_key),
        program,
        identity: &identity,
        tasks: task_groups,
    };
    let sockets = ControlPlaneSockets {
        peer: listeners.peer,
        gossip: listeners.gossip,
        datagrams: listeners.datagrams,
        proxy: listeners.proxy,
        relay: listeners.relay,
    };
    let control_plane = ControlPlane::start(&startup, sockets).await?;

    // The components below open their connections on the services runtime.
    let _runtime_guard = services_runtime.enter();
    startup.settings.start_sync(
        preflight.file,
        crate::check_files,
        &control_plane.consensus,
        &task_groups.services,
    );
    let (mut storage, backups) = Storage::start(&startup, &control_plane, listeners.files)?;
    let joining = Joining {
        consensus: control_plane.consensus.clone(),
        files: storage.files.clone(),
        status: control_plane.status_api.collector(),
        store: storage.store.clone(),
        has_external_database: config.external_database.is_some(),
    };
    let awaited_agents = joining.start(&task_groups.services);
    let archive_flush = backups.shutdown_flush();
    let application = workflows::start(&startup, &control_plane, &storage).await?;
    // The health checks start below, so the node is not ready before it has converted its old data.
    storage.schema = migrations::start(
        &application.workdirs,
        &storage.store,
        &storage.schema,
        &task_groups.services,
    );
    let components = Components {
        control_plane,
        storage,
        application,
    };

    let health = Health::start(&startup, &components)?;
    let user_tls = ServerTls::for_users(&identity)?;
    let certificate = public_ports::start_certificate(&startup.settings, &task_groups.services)?;
    let reporter_options = ReporterOptions {
        backups,
        certificate: certificate.clone(),
        webhooks: health::start_history(&startup, &components)?,
        awaited_agents,
    };
    health.start_reporter(&startup, &components, reporter_options);
    let status_endpoint = listeners::serve_status(&startup, &components, listeners.status, certificate.clone())?;
    listeners::serve_redirect(&startup);

    let is_embedded = preflight.config_file.is_none();
    let api = workflows::start_api(&startup, &components, &health, is_embedded)?;
    listeners::serve_loopback(&startup, &components.control_plane, &api);
    let routes = ApiRoutes::start(&startup, &components, api)?;
    let drills = workflows::start_drills(&startup, &components, &health, preflight.config_file)?;
    let ports = ApiPorts {
        rest: listeners.rest,
        internal: listeners.internal,
        tls: user_tls,
        certificate: certificate.clone(),
    };
    let mut endpoints = routes.serve(&startup, &health, drills, ports);
    endpoints.push(status_endpoint);
    virtual_ip::start(&startup, &health.virtual_ip, endpoints, certificate);

    log_bundles::start(config, components.storage.store.clone(), &task_groups.services);
    let restart = watch_restart_requests(&startup, &components.control_plane);
    Ok(RunningNode {
        consensus: components.control_plane.consensus,
        admin: health.admin,
        virtual_ip: health.virtual_ip,
        archive_flush,
        gossip: components.control_plane.gossip,
        status: components.control_plane.status_api.collector(),
        database: components.control_plane.database,
        broker: components.storage.messaging.broker,
        restart,
    })
}

/// Returns a flag that becomes `true` when an operator requests a restart.
fn watch_restart_requests(startup: &Startup<'_>, control_plane: &ControlPlane) -> watch::Receiver<bool> {
    let services = &startup.tasks.services;
    let (sender, receiver) = watch::channel(false);
    let handling = restart::handle_requests(
        startup.config.data_dir.clone(),
        control_plane.consensus.clone(),
        control_plane.database.managed().cloned(),
        sender,
        services.shutdown(),
    );
    services.spawn_event_loop("restart requests", handling);
    receiver
}
