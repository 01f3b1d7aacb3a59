//! Starts the Consul API and its background tasks on this node.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use conclave_cluster_state::{Interest, NodeId};
use conclave_consensus::Consensus;
use conclave_net::{NetError, NodeIdentity};
use conclave_runtime::{Live, Tasks};
use conclave_status_api::StatusCollector;
use conclave_telemetry::metrics::register_sampler;
use prometheus::Registry;

use crate::client_queue::ResponseBudget;
use crate::consul::{self, AccessControl, Api, SharedResponses};
use crate::expiry::{self, ExpiryManager, Renewer};
use crate::leader_timeout::LeaderTimeout;
use crate::metrics::Metrics;
use crate::prober::Prober;
use crate::read_barrier::ReadBarrier;
use crate::restart::end_unnoticed_restart;
use crate::watch::WatchHub;

/// Returns the reason why a member must not be removed, if there is one. It may block.
pub type RemovalCheck = Arc<dyn Fn(NodeId) -> Result<(), String> + Send + Sync>;

/// Options for [`ConsulApi::start`].
pub struct ConsulApiOptions {
    /// The node's identity. The API token is derived from its keys.
    pub identity: NodeIdentity,
    /// Minimum session TTL. Shorter TTLs are rejected (docs/reference/consul.md#sessions).
    pub session_ttl_min: Live<Duration>,
    /// The node's metrics, to which the API adds its own.
    pub registry: Registry,
    pub removal_check: Option<RemovalCheck>,
    /// The source of autopilot's values.
    pub status: StatusCollector,
}

/// The reason why the Consul API did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Identity(#[from] NetError),
    #[error("failed to register the metrics of the Consul API: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// The running Consul API of this node.
pub struct ConsulApi {
    api: Arc<Api>,
}

impl ConsulApi {
    /// Starts the background tasks. Also returns a router that must be served to peers on port 8300.
    ///
    /// # Errors
    /// Fails if the identity's certificates cannot be used, or the registry already has the API's metrics.
    pub fn start(
        options: ConsulApiOptions,
        consensus: &Consensus,
        tasks: &Tasks,
    ) -> Result<(Self, Router), StartError> {
        let hub = WatchHub::default();
        let shutdown = tasks.shutdown();
        tasks.spawn_event_loop(
            "watch hub",
            hub.clone().run(consensus.subscribe(Interest::Consul), shutdown.clone()),
        );
        let leader_timeout = LeaderTimeout::start(consensus, tasks);
        let barrier = ReadBarrier::start(consensus.clone(), leader_timeout.clone(), tasks);
        let expiry_manager = ExpiryManager::new(consensus.clone());
        expiry_manager.start_job(tasks);
        let prober = Prober::new(consensus.clone(), &options.identity, tasks)?;
        tasks.spawn_event_loop("prober", prober.run(shutdown.clone()));
        tasks.spawn(
            "end of restart",
            tasks.until_shutdown(end_unnoticed_restart(consensus.clone())),
        );
        let peers = expiry::router(expiry_manager.clone());
        let api = Api {
            consensus: consensus.clone(),
            barrier,
            hub,
            reads: consul::read_queue(),
            writes: consul::write_queue(),
            unsent: ResponseBudget::new(consul::MAX_UNSENT_BYTES),
            responses: SharedResponses::default(),
            renewer: Renewer {
                consensus: consensus.clone(),
                expiry_manager,
                leader_timeout: leader_timeout.clone(),
            },
            leader_timeout,
            snapshot_restore: tokio::sync::Mutex::default(),
            access: AccessControl::new(options.identity.cluster_id, options.identity.member_keys),
            metrics: Arc::new(Metrics::register(&options.registry)?),
            session_ttl_min: options.session_ttl_min,
            removal_check: options.removal_check,
            status: options.status,
            tasks: tasks.clone(),
            shutdown,
        };
        let api = Arc::new(api);
        let sampled = Arc::clone(&api);
        register_sampler(&options.registry, "consul", move |samples| {
            crate::metrics::sample(&sampled, samples)
        })?;
        Ok((Self { api }, peers))
    }

    /// Returns the router of the Consul API. It handles every path, so other routers use it as their fallback.
    pub fn router(&self) -> Router {
        Router::new().fallback(consul::handle).with_state(Arc::clone(&self.api))
    }
}
