//! The cluster status API for operators, dashboards and load balancers. It requires no credentials and exposes no
//! secrets.
//!
//! The [`StatusCollector`] requests a report from every node and combines the reports with the replicated state. A node
//! that does not respond is shown as unreachable and is never omitted. A node that is cut off from the majority reports
//! that about itself. The leader also records the history and drives rolling restarts from the same status.

mod availability;
mod collect;
mod drill_results;
mod events;
mod feed;
mod history;
mod metrics;
mod peer_reports;
mod prometheus_targets;
mod records;
#[cfg(test)]
mod reference;
mod restart;
mod router;

use axum::Router;
use conclave_consensus::Consensus;
use conclave_net::MemberKeys;
use conclave_runtime::{Live, Shutdown, Tasks};
use prometheus::Registry;

pub use collect::StatusCollector;
pub use events::ClusterEvent;
pub use feed::ClusterEventFeed;
pub use history::{EventKind, HistoryEvent, HistoryPage, Webhook, WebhookError, WebhookStatus};
pub use metrics::sample_status;
pub use restart::{plan_restart, start_restart, start_restart_driver, stored_restart};

/// The purpose for which a node derives the token that shows the error texts in the status.
pub const TOKEN_PURPOSE: &str = "status";

/// The running status API of this node. Cheap to clone.
#[derive(Clone)]
pub struct StatusApi {
    consensus: Consensus,
    collector: StatusCollector,
    feed: ClusterEventFeed,
    registry: Registry,
    shutdown: Shutdown,
}

impl StatusApi {
    /// Starts the background tasks. `/metrics` serves `registry`, to which this adds the metrics of Raft and of the
    /// process.
    ///
    /// # Errors
    /// Fails if the registry already has those metrics.
    pub fn start(consensus: &Consensus, registry: Registry, tasks: &Tasks) -> prometheus::Result<Self> {
        metrics::register(&registry, consensus)?;
        let feed = ClusterEventFeed::new(tasks.shutdown());
        feed.start_job(consensus, tasks);
        Ok(Self {
            consensus: consensus.clone(),
            collector: StatusCollector::start(consensus, tasks),
            feed,
            registry,
            shutdown: tasks.shutdown(),
        })
    }

    /// Starts the task that records the history while this node is the leader.
    pub fn start_history(&self, tasks: &Tasks) {
        history::start_recorder(&self.consensus, self.collector.clone(), tasks);
    }

    /// Starts the tasks that send the history to the webhooks while this node is the leader. They wait until
    /// `is_claim_checked` is set.
    pub fn start_webhooks(
        &self,
        webhooks: Vec<Webhook>,
        is_claim_checked: &tokio::sync::watch::Receiver<bool>,
        tasks: &Tasks,
    ) -> WebhookStatus {
        let status = WebhookStatus::default();
        for (index, webhook) in webhooks.into_iter().enumerate() {
            let delivery = webhook.deliver_while_leader(index, self.consensus.clone(), status.clone());
            let mut is_claim_checked = is_claim_checked.clone();
            let delivery_after_check = async move {
                let is_checked = is_claim_checked.wait_for(|is_checked| *is_checked).await.is_ok();
                if is_checked {
                    delivery.await;
                }
            };
            tasks.spawn_event_loop("webhook", tasks.until_shutdown(delivery_after_check));
        }
        status
    }

    pub fn collector(&self) -> StatusCollector {
        self.collector.clone()
    }

    /// Returns the feed of cluster events that this node has observed.
    pub fn events(&self) -> ClusterEventFeed {
        self.feed.clone()
    }

    /// Returns the routes that `openapi.json` describes.
    pub fn router(&self) -> Router {
        router::router(self.clone())
    }

    /// Returns the routes for the status port. Browser pages from `allowed_origins` may call them, and a token that
    /// is derived from `keys` identifies an administrator.
    pub fn port_router(&self, allowed_origins: Live<Vec<String>>, keys: MemberKeys) -> Router {
        let authentication = axum::middleware::from_fn_with_state(keys, router::authenticate);
        let cors = axum::middleware::from_fn_with_state(allowed_origins, router::cors);
        self.router().layer(authentication).layer(cors)
    }
}
