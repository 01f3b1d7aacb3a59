//! The first stage of the startup: consensus, the database, failure detection, and the status and Consul APIs.

use std::sync::{Arc, OnceLock};

use anyhow::Result;
use conclave_config::Election;
use conclave_consensus::{Consensus, Profile, StartOptions};
use conclave_consul_api::{ConsulApi, ConsulApiOptions};
use conclave_gossip::detector::HealthSummary;
use conclave_gossip::{Gossip, GossipOptions};
use conclave_net::{ServerTls, serve};
use conclave_status_api::StatusApi;
use prometheus::Registry;
use tokio::net::{TcpListener, UdpSocket};

use super::Startup;
use crate::database::{DatabaseBackend, DatabaseLogin};
use crate::disk::DiskProbe;
use crate::report::HealthReporter;
use crate::request_metrics::RequestMetrics;
use crate::{data_dir, links};

/// The bound sockets that the control plane serves.
pub(super) struct ControlPlaneSockets {
    pub(super) peer: TcpListener,
    pub(super) gossip: TcpListener,
    pub(super) datagrams: UdpSocket,
    pub(super) proxy: TcpListener,
    pub(super) relay: TcpListener,
}

/// The components that run on the control-plane runtime.
pub(super) struct ControlPlane {
    /// This cell stays empty until the components on which the reporter depends have started.
    pub(super) reporter: Arc<OnceLock<HealthReporter>>,
    pub(super) consensus: Consensus,
    pub(super) disk: DiskProbe,
    pub(super) database: DatabaseBackend,
    pub(super) login: DatabaseLogin,
    pub(super) gossip: Gossip,
    pub(super) registry: Registry,
    pub(super) requests: RequestMetrics,
    pub(super) status_api: StatusApi,
    pub(super) consul_api: ConsulApi,
}

impl ControlPlane {
    /// Starts the components, and then serves the peer port.
    pub(super) async fn start(startup: &Startup<'_>, sockets: ControlPlaneSockets) -> Result<Self> {
        let config = startup.config;
        let identity = startup.identity;
        let tasks = startup.tasks;
        let reporter = Arc::new(OnceLock::<HealthReporter>::new());
        let options = consensus_options(startup, Arc::clone(&reporter));
        let (consensus, routes) = conclave_consensus::start(options, &tasks.control_plane).await?;
        data_dir::check_address(config, identity, &consensus.state().borrow())?;

        let disk = DiskProbe::start(config.data_dir.clone(), &tasks.monitors);
        let (database, login, database_routes) = DatabaseBackend::start(
            &startup.settings,
            identity,
            sockets.proxy,
            sockets.relay,
            &consensus,
            disk.wait_timer(),
            &tasks.control_plane,
        )?;

        let facts_source = Arc::clone(&reporter);
        let gossip_options = GossipOptions {
            identity: identity.clone(),
            identity_dir: conclave_consensus::identity_dir(&config.data_dir),
            is_drill_running: |state| conclave_drill::is_drill_running(state, conclave_runtime::clock::now()),
            socket: sockets.datagrams,
            listener: sockets.gossip,
            facts: Arc::new(move || HealthSummary {
                load: links::load_average(),
                faults: facts_source.get().map_or(0, HealthReporter::unhealthy_count),
            }),
        };
        let gossip = Gossip::start(gossip_options, &consensus, &tasks.control_plane)?;

        let registry = Registry::new();
        let requests = RequestMetrics::register(&registry)?;
        let status_api = StatusApi::start(&consensus, registry.clone(), &tasks.status_port)?;
        let consul_options = ConsulApiOptions {
            removal_check: Some(crate::agent_removal::check(&consensus, &config.data_dir)),
            registry: registry.clone(),
            status: status_api.collector(),
            identity: identity.clone(),
            session_ttl_min: startup.settings.live(|config| config.consul.session_ttl_min()),
        };
        let (consul_api, consul_routes) = ConsulApi::start(consul_options, &consensus, &tasks.status_port)?;

        let peer_tls = ServerTls::for_peers_and_joiners(identity)?;
        let peer_router = routes.merge(database_routes).merge(consul_routes).into_router();
        serve(&tasks.control_plane, "peers", sockets.peer, peer_tls, peer_router);
        Ok(Self {
            reporter,
            consensus,
            disk,
            database,
            login,
            gossip,
            registry,
            requests,
            status_api,
            consul_api,
        })
    }
}

fn consensus_options(startup: &Startup<'_>, reporter: Arc<OnceLock<HealthReporter>>) -> StartOptions {
    let config = startup.config;
    StartOptions {
        data_dir: config.data_dir.clone(),
        identity: startup.identity.clone(),
        peer_address: conclave_net::host_port(&config.node.address, config.ports.peer),
        profile: match config.election {
            Election::Lan => Profile::Lan,
            Election::Cautious => Profile::Cautious,
        },
        report: Arc::new(move || serde_json::json!(reporter.get().map(HealthReporter::report))),
    }
}
