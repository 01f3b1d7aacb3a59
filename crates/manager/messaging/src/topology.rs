//! Exchanges, queues and bindings of the virtual host `/` (docs/reference/messages.md#the-broker).
//!
//! Foreign producers declare the same objects: kind and flags have to be equal, or the broker closes the channel of whoever
//! comes second. For the same reason the queue's bound is a policy of the broker and no argument of the declaration.

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{Channel, ExchangeKind};

use crate::MessagingError;
use crate::connection::within;

/// Logs are published here, without a routing key.
pub const LOGS: &str = "cloudify-logs";
/// Events are published here (4.5.5 and later).
pub const EVENTS: &str = "cloudify-events-topic";
/// Events were published here (up to 4.5).
pub const OLD_EVENTS: &str = "cloudify-events";
/// Routing key of events.
pub const EVENT_KEY: &str = "events";
/// Logs and events on their way to the record.
pub const LOGS_EVENTS_QUEUE: &str = "cloudify-logs-events";
/// Metrics are published here, with their deployment as the routing key.
pub const MONITORING: &str = "cloudify-monitoring";
/// What each node's queue of metrics begins with.
pub(crate) const METRICS_PREFIX: &str = "conclave-metrics-";
/// What accounts, exchanges and queues of agents begin with.
pub const AGENT_PREFIX: &str = "agent-";
/// Routing key of an agent's operations.
pub const OPERATION: &str = "operation";
/// Routing key of what is asked of an agent itself.
pub const SERVICE: &str = "service";
/// The replies of agents on their way to the record.
pub const REPLIES_QUEUE: &str = "conclave-replies";

/// Name, queue, routing key.
const BINDINGS: [(&str, &str); 3] = [(LOGS, ""), (EVENTS, "events.#"), (OLD_EVENTS, "")];

/// Makes what is not there.
pub(crate) async fn declare(channel: &Channel) -> Result<(), MessagingError> {
    let exchanges = [
        (LOGS, ExchangeKind::Fanout),
        (EVENTS, ExchangeKind::Topic),
        (OLD_EVENTS, ExchangeKind::Fanout),
    ];
    for (name, kind) in exchanges {
        let options = ExchangeDeclareOptions {
            durable: true,
            ..ExchangeDeclareOptions::default()
        };
        let declaring = channel.exchange_declare(name.into(), kind, options, FieldTable::default());
        within("declare an exchange", declaring).await?;
    }
    let passing = ExchangeDeclareOptions {
        auto_delete: true,
        ..ExchangeDeclareOptions::default()
    };
    within(
        "declare an exchange",
        channel.exchange_declare(MONITORING.into(), ExchangeKind::Topic, passing, FieldTable::default()),
    )
    .await?;
    within(
        "declare a queue",
        channel.queue_declare(REPLIES_QUEUE.into(), durable(), FieldTable::default()),
    )
    .await?;
    for (exchange, key) in BINDINGS {
        bound_queue(channel, LOGS_EVENTS_QUEUE, durable(), exchange, key).await?;
    }
    Ok(())
}

/// The routing key of an agent's replies. A Python agent may try to delete a queue of this name, so it looks like one of its own.
pub(crate) fn reply_key(agent: &str) -> String {
    format!("{agent}_response_managers")
}

pub(crate) fn durable() -> QueueDeclareOptions {
    QueueDeclareOptions {
        durable: true,
        ..QueueDeclareOptions::default()
    }
}

/// Makes a queue and its binding, where they are not there.
pub(crate) async fn bound_queue(
    channel: &Channel,
    queue: &str,
    options: QueueDeclareOptions,
    exchange: &str,
    key: &str,
) -> Result<(), MessagingError> {
    within(
        "declare a queue",
        channel.queue_declare(queue.into(), options, FieldTable::default()),
    )
    .await?;
    let binding = channel.queue_bind(
        queue.into(),
        exchange.into(),
        key.into(),
        QueueBindOptions::default(),
        FieldTable::default(),
    );
    within("bind a queue", binding).await
}

/// How a queue is. One that is not there closes the channel.
pub(crate) async fn look(channel: &Channel, queue: &str) -> Result<lapin::Queue, MessagingError> {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    within(
        "inspect a queue",
        channel.queue_declare(queue.into(), passive, FieldTable::default()),
    )
    .await
}

/// How many messages wait in the queue of logs and events.
pub(crate) async fn backlog(channel: &Channel) -> Result<u32, MessagingError> {
    Ok(look(channel, LOGS_EVENTS_QUEUE).await?.message_count())
}
