//! Starts the Consul API and its background tasks on this node.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use conclave_consensus::Consensus;
use conclave_net::{NetError, NodeIdentity};
use conclave_runtime::Tasks;

use crate::cluster::{self, ClusterEventFeed, Webhook, WebhookStatus};
use crate::consul::{self, AccessControl, Api};
use crate::expiry::{self, ExpiryManager, Renewer};
use crate::leader_timeout::LeaderTimeout;
use crate::metrics::Metrics;
use crate::prober::Prober;
use crate::read_barrier::ReadBarrier;
use crate::watch::WatchHub;

/// Options for [`ConsulApi::start`].
pub struct ConsulApiOptions {
    /// The node's identity. The API token is derived from its keys.
    pub identity: NodeIdentity,
    /// Minimum session TTL. Shorter TTLs are rejected (docs/reference/consul.md#sessions).
    pub session_ttl_min: Duration,
}

impl ConsulApiOptions {
    /// Creates options with Consul's minimum session TTL of 10 s.
    pub fn new(identity: NodeIdentity) -> Self {
        Self {
            identity,
            session_ttl_min: Duration::from_secs(10),
        }
    }
}

/// The running Consul API of this node.
pub struct ConsulApi {
    api: Arc<Api>,
    feed: ClusterEventFeed,
}

impl ConsulApi {
    /// Starts the background tasks. Also returns a router that must be served to peers on port 8300.
    ///
    /// # Errors
    /// [`NetError`] if the identity's certificates cannot be used.
    pub fn start(options: ConsulApiOptions, consensus: &Consensus, tasks: &Tasks) -> Result<(Self, Router), NetError> {
        let (hub, shutdown) = (WatchHub::default(), tasks.shutdown());
        tasks.spawn_critical("watch hub", hub.clone().run(consensus.state(), shutdown.clone()));
        let leader_timeout = LeaderTimeout::start(consensus, tasks);
        let barrier = ReadBarrier::start(consensus.clone(), leader_timeout.clone(), tasks);
        let expiry_manager = ExpiryManager::new(consensus.clone());
        tasks.spawn_critical("keeper", expiry_manager.clone().run(shutdown.clone()));
        let prober = Prober::new(consensus.clone(), &options.identity, tasks)?;
        tasks.spawn_critical("prober", prober.run(shutdown.clone()));
        let feed = ClusterEventFeed::new(shutdown.clone());
        tasks.spawn_critical("cluster events", feed.clone().run(consensus.clone()));
        let peers = expiry::router(expiry_manager.clone());
        let api = Api {
            consensus: consensus.clone(),
            barrier,
            hub,
            renewer: Renewer {
                consensus: consensus.clone(),
                expiry_manager,
                leader_timeout: leader_timeout.clone(),
            },
            leader_timeout,
            access: AccessControl::new(options.identity.cluster_id, options.identity.member_keys),
            metrics: Arc::new(Metrics::default()),
            session_ttl_min: options.session_ttl_min,
            shutdown,
        };
        Ok((
            Self {
                api: Arc::new(api),
                feed,
            },
            peers,
        ))
    }

    /// Starts the tasks that record the history and send it to the webhooks while this node is the leader.
    pub fn start_history(&self, webhooks: Vec<Webhook>, tasks: &Tasks) -> WebhookStatus {
        let (consensus, shutdown) = (self.api.consensus.clone(), tasks.shutdown());
        tasks.spawn_critical("history", async move {
            shutdown.run_until(cluster::record_while_leader(consensus)).await
        });
        let status = WebhookStatus::default();
        for (index, webhook) in webhooks.into_iter().enumerate() {
            let (delivery, shutdown) = (
                webhook.deliver_while_leader(index, self.api.consensus.clone(), status.clone()),
                tasks.shutdown(),
            );
            tasks.spawn_critical("webhook", async move { shutdown.run_until(delivery).await });
        }
        status
    }

    /// Returns the feed of cluster events that this node has observed.
    pub fn events(&self) -> ClusterEventFeed {
        self.feed.clone()
    }

    /// Returns the router for port 8500. It serves the cluster status routes and passes all other requests to the
    /// Consul API. Browser pages from `allowed_origins` may call the status routes.
    pub fn router(&self, allowed_origins: &[String]) -> Router {
        let consul = Router::new().fallback(consul::handle).with_state(Arc::clone(&self.api));
        cluster::router(Arc::clone(&self.api), self.feed.clone(), allowed_origins).fallback_service(consul)
    }
}
