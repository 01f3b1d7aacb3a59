//! The broker, and what goes through it.

use std::net::SocketAddr;

use conclave_config::NodeConfig;
use conclave_events::{EventOutlet, EventPipeline, PipelineOptions};
use conclave_messaging::{Access, Broker, BrokerOptions, BrokerState};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use conclave_store::Store;
use serde_json::{Value, json};
use tokio::sync::watch;

/// What the reporter and the executor need of it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Messages {
    pub(crate) broker: Broker,
    pub(crate) outlet: EventOutlet,
    pipeline: EventPipeline,
}

impl Messages {
    /// Starts the broker, which nothing waits for, and the way of logs and events through it. The broker belongs to the
    /// stores: it is stopped after those who use it.
    pub(crate) fn start(
        config: &NodeConfig,
        identity: &NodeIdentity,
        store: &Store,
        ready: &watch::Receiver<bool>,
        stores: &Tasks,
        services: &Tasks,
    ) -> Self {
        let options = BrokerOptions {
            data_dir: config.data_dir.clone(),
            rabbitmq_dir: config.rabbitmq_dir.clone(),
            account: config.accounts.rabbitmq.clone(),
            identity: identity.clone(),
            address: config.node.address,
            port: config.ports.broker,
            distribution: SocketAddr::new(config.loopback(), config.ports.broker_distribution),
            after: Some(ready.clone()),
        };
        let broker = if config.testing.database_only {
            Broker::unstarted(options)
        } else {
            Broker::start(options, stores)
        };
        let access = Access::of_managers(identity);
        let outlet = EventOutlet::start(store.clone(), services);
        services.spawn(
            "event retention",
            conclave_events::expire(store.clone(), config.retention.events_days, services.shutdown()),
        );
        let options = PipelineOptions {
            broker: broker.address().clone(),
            access,
            store: store.clone(),
            ready: ready.clone(),
        };
        let pipeline = EventPipeline::start(options, services);
        Self {
            broker,
            outlet,
            pipeline,
        }
    }

    /// What is wrong with it, and its details.
    pub(crate) fn health(&self) -> (Option<String>, Value) {
        let broker = self.broker.status().borrow().clone();
        let (outlet, pipeline) = (self.outlet.status(), self.pipeline.status());
        let cause = match (broker.state, &broker.cause) {
            (BrokerState::Starting, None) => Some("it is starting".to_owned()),
            (BrokerState::Starting, Some(why)) => Some(format!("it is starting ({why})")),
            (BrokerState::Failed, None) => Some("it is not running".to_owned()),
            (BrokerState::Failed | BrokerState::Running, Some(why)) => Some(why.clone()),
            (BrokerState::Running, None) if !pipeline.consuming => {
                Some("its logs and events have no consumer yet".to_owned())
            }
            (BrokerState::Running, None) => None,
        };
        // Dashboards know these names; none of this node's own lines is published.
        let outlet = json!({"connected": pipeline.consuming, "under_way": outlet.under_way, "published": 0, "direct": outlet.recorded});
        (cause, json!({"broker": broker, "outlet": outlet, "pipeline": pipeline}))
    }
}
