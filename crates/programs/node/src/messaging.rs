//! Starts the message broker and the pipeline for logs and events.

use std::net::SocketAddr;

use conclave_config::NodeConfig;
use conclave_consensus::{IrreversibleStep, StepKind};
use conclave_events::{EventPipeline, EventSink, PipelineOptions};
use conclave_messaging::{Broker, BrokerCredentials, BrokerOptions, BrokerState, BrokerStatus};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use conclave_status::details::{BrokerDetails, SinkDetails};
use conclave_status::{CauseCode, Problem};
use conclave_store::Store;
use tokio::sync::watch;

/// The messaging handles that the reporter and the executor need. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Messaging {
    pub(crate) broker: Broker,
    pub(crate) sink: EventSink,
    /// `None` if the node runs no RabbitMQ.
    pipeline: Option<EventPipeline>,
}

impl Messaging {
    /// Starts the broker, without waiting for it, and the pipeline for logs and events. The broker runs in the `stores`
    /// task group, so it stops after its clients.
    pub(crate) fn start(
        config: &NodeConfig,
        identity: &NodeIdentity,
        store: &Store,
        secrets: &conclave_secrets::Secrets,
        ready: &watch::Receiver<bool>,
        stores: &Tasks,
        services: &Tasks,
    ) -> Self {
        let options = BrokerOptions {
            data_dir: config.data_dir.clone(),
            rabbitmq_dir: config.rabbitmq_dir.clone(),
            account: config.accounts.rabbitmq.clone(),
            identity: identity.clone(),
            host: config.node.address.to_string(),
            addresses: config.agent_listen_addresses(),
            management: config
                .ports
                .broker_management
                .map(|port| SocketAddr::new(config.loopback(), port)),
            port: config.ports.broker,
            distribution: SocketAddr::new(config.loopback(), config.ports.broker_distribution),
            record_reset,
            start_after: Some(ready.clone()),
        };
        let broker = if config.testing.database_only {
            Broker::unstarted(options)
        } else {
            Broker::start(options, stores)
        };
        let access = BrokerCredentials::for_managers(identity);
        let log_bytes = config.operations.tenant_log.saturating_mul(1 << 20);
        let filter = conclave_executor::LogFilter::new(store.clone(), secrets.clone(), log_bytes);
        let filter = std::sync::Arc::new(filter);
        let sink = EventSink::start(store.clone(), filter.clone(), services);
        let options = PipelineOptions {
            broker: broker.address().clone(),
            access,
            filter,
            store: store.clone(),
            ready: ready.clone(),
        };
        let pipeline = (!config.testing.database_only).then(|| EventPipeline::start(options, services));
        Self { broker, sink, pipeline }
    }

    /// Returns whether this node should run a broker, but clients cannot use it.
    pub(crate) fn is_broker_down(&self) -> bool {
        self.pipeline.is_some() && !is_healthy(&self.broker.status().borrow())
    }

    /// Returns the cause if messaging is unhealthy, and its details.
    pub(crate) fn health(&self) -> (Option<Problem>, BrokerDetails) {
        let broker = self.broker.status().borrow().clone();
        let sink = self.sink.status();
        let pipeline = self.pipeline.as_ref().map(EventPipeline::status).unwrap_or_default();
        let cause = broker_problem(&broker, pipeline.consuming);
        let sink = SinkDetails {
            connected: pipeline.consuming,
            pending: sink.pending,
            published: 0,
            recorded: sink.recorded,
        };
        (cause, BrokerDetails { broker, sink, pipeline })
    }
}

fn record_reset(options: &BrokerOptions, evidence: &str) -> std::io::Result<()> {
    let name = &options.identity.name;
    let action = format!("{name} starts its broker with empty queues");
    let step = IrreversibleStep::new(StepKind::BrokerReset, name, &action, evidence);
    step.queue(&options.data_dir).map_err(std::io::Error::other)
}

fn is_healthy(broker: &BrokerStatus) -> bool {
    broker.state == BrokerState::Running && broker.cause.is_none()
}

fn broker_problem(broker: &BrokerStatus, is_consuming: bool) -> Option<Problem> {
    let cause = match (broker.state, &broker.cause) {
        (BrokerState::Starting, None) => Some("it is starting".to_owned()),
        (BrokerState::Starting, Some(reason)) => Some(format!("it is starting ({reason})")),
        (BrokerState::Failed, None) => Some("it is not running".to_owned()),
        (BrokerState::Failed | BrokerState::Running, Some(reason)) => Some(reason.clone()),
        (BrokerState::Running, None) if !is_consuming => Some("its logs and events have no consumer yet".to_owned()),
        (BrokerState::Running, None) => None,
    };
    let code = if is_healthy(broker) {
        CauseCode::ConsumerDisconnected
    } else {
        CauseCode::BrokerUnavailable
    };
    cause.map(|cause| (code, cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_consumer_is_the_cause_only_while_the_broker_runs() {
        let code = |state, is_consuming| {
            let broker = BrokerStatus {
                state,
                ..BrokerStatus::default()
            };
            broker_problem(&broker, is_consuming).map(|(code, _)| code)
        };
        assert_eq!(code(BrokerState::Running, true), None);
        assert_eq!(code(BrokerState::Running, false), Some(CauseCode::ConsumerDisconnected));
        assert_eq!(code(BrokerState::Starting, false), Some(CauseCode::BrokerUnavailable));
        assert_eq!(code(BrokerState::Failed, false), Some(CauseCode::BrokerUnavailable));
    }
}
