//! Exchanges, queues and bindings of the virtual host `/` (docs/development/messages.md#the-broker).
//!
//! External producers declare the same objects. Their type and flags must match, or the broker closes the channel of
//! the client that declares them second. For the same reason, the queue's size limit is a broker policy and not an
//! argument of the declaration.

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{Channel, ExchangeKind};

use crate::MessagingError;
use crate::connection::with_call_timeout;

/// The exchange for logs. It uses no routing key.
pub const LOGS: &str = "cloudify-logs";
/// The exchange for events (Cloudify 4.5.5 and later).
pub const EVENTS: &str = "cloudify-events-topic";
/// The exchange for events (Cloudify 4.5 and earlier).
pub const OLD_EVENTS: &str = "cloudify-events";
/// Routing key of events.
pub const EVENT_KEY: &str = "events";
/// The queue of logs and events that are waiting to be stored in the database.
pub const LOGS_EVENTS_QUEUE: &str = "cloudify-logs-events";
/// The exchange for metrics. The routing key is the deployment ID.
pub const MONITORING: &str = "cloudify-monitoring";
/// The name prefix of each node's metrics queue.
pub(crate) const METRICS_PREFIX: &str = "conclave-metrics-";
/// The name prefix of agents' accounts, exchanges and queues.
pub const AGENT_PREFIX: &str = "agent-";
/// Routing key of an agent's operations.
pub const OPERATION: &str = "operation";
/// Routing key of an agent's service tasks.
pub const SERVICE: &str = "service";
/// The queue of agent replies that are waiting to be stored in the database.
pub const REPLIES_QUEUE: &str = "conclave-replies";

/// The exchanges that are bound to [`LOGS_EVENTS_QUEUE`], with their routing keys.
const BINDINGS: [(&str, &str); 3] = [(LOGS, ""), (EVENTS, "events.#"), (OLD_EVENTS, "")];

/// Declares the exchanges, queues and bindings. Existing ones are left unchanged.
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
        with_call_timeout("declare an exchange", declaring).await?;
    }
    let auto_delete = ExchangeDeclareOptions {
        auto_delete: true,
        ..ExchangeDeclareOptions::default()
    };
    with_call_timeout(
        "declare an exchange",
        channel.exchange_declare(
            MONITORING.into(),
            ExchangeKind::Topic,
            auto_delete,
            FieldTable::default(),
        ),
    )
    .await?;
    with_call_timeout(
        "declare a queue",
        channel.queue_declare(REPLIES_QUEUE.into(), durable(), FieldTable::default()),
    )
    .await?;
    for (exchange, key) in BINDINGS {
        declare_bound_queue(channel, LOGS_EVENTS_QUEUE, durable(), exchange, key).await?;
    }
    Ok(())
}

/// Returns the routing key of an agent's replies. A Python agent may try to delete a queue with this name, so the name
/// follows the pattern of the agent's own queues.
pub(crate) fn reply_key(agent: &str) -> String {
    format!("{agent}_response_managers")
}

pub(crate) fn durable() -> QueueDeclareOptions {
    QueueDeclareOptions {
        durable: true,
        ..QueueDeclareOptions::default()
    }
}

/// Declares a queue and binds it to an exchange. Existing ones are left unchanged.
pub(crate) async fn declare_bound_queue(
    channel: &Channel,
    queue: &str,
    options: QueueDeclareOptions,
    exchange: &str,
    key: &str,
) -> Result<(), MessagingError> {
    with_call_timeout(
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
    with_call_timeout("bind a queue", binding).await
}

/// Returns a queue's message and consumer counts. If the queue does not exist, the broker closes the channel.
pub(crate) async fn inspect_queue(channel: &Channel, queue: &str) -> Result<lapin::Queue, MessagingError> {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    with_call_timeout(
        "inspect a queue",
        channel.queue_declare(queue.into(), passive, FieldTable::default()),
    )
    .await
}

/// Returns the number of messages in the queue of logs and events.
pub(crate) async fn backlog(channel: &Channel) -> Result<u32, MessagingError> {
    Ok(inspect_queue(channel, LOGS_EVENTS_QUEUE).await?.message_count())
}
