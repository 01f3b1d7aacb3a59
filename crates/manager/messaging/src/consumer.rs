//! Consumes messages from a broker's queue.
//!
//! The consumer reconnects when its connection is lost. Deliveries pass through a bounded channel, and the prefetch
//! limit bounds how many are in flight. The broker redelivers messages that were unacknowledged when the connection was
//! lost.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_runtime::{Backoff, Shutdown, Tasks};
use futures::StreamExt;
use lapin::Acker;
use lapin::options::{BasicAckOptions, BasicRejectOptions};
use tokio::sync::{mpsc, watch};

use crate::access::{BrokerAddress, BrokerCredentials};
use crate::connection::{Session, for_each_broker, with_call_timeout};
use crate::error::MessagingError;
use crate::topology;

const INITIAL_RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// The queues that managers consume.
#[derive(Debug, Clone)]
pub enum Queue {
    /// Logs and events.
    LogsEvents,
    /// The replies of agents.
    Replies,
    /// The named node's copy of all metrics.
    Metrics(String),
}

/// The settings of a [`Consumer`].
#[derive(Debug, Clone)]
pub struct ConsumerOptions {
    pub broker: BrokerAddress,
    pub access: BrokerCredentials,
    pub queue: Queue,
    /// The maximum number of unacknowledged messages.
    pub prefetch: u16,
}

/// A message that was received from a broker.
pub struct Delivery {
    pub body: Vec<u8>,
    /// The ID that the producer assigned, if any.
    pub message_id: Option<String>,
    /// The account that published the message, if the message specifies one. The broker has verified it.
    pub sender: Option<String>,
    /// The exchange that the message was published to.
    pub exchange: String,
    pub routing_key: String,
    /// The routing key for the reply.
    pub reply_to: Option<String>,
    /// The ID of the request that this message replies to.
    pub correlation_id: Option<String>,
    /// Whether the message may have been delivered before.
    pub redelivered: bool,
    /// The connection's number, which increases with each reconnect. Messages that were unacknowledged on one
    /// connection are redelivered on the next.
    pub session: u64,
    acker: Acker,
}

impl Delivery {
    pub(crate) fn new(delivery: lapin::message::Delivery, session: u64) -> Self {
        let text = |text: &Option<lapin::types::ShortString>| text.as_ref().map(ToString::to_string);
        Self {
            message_id: text(delivery.properties.message_id()),
            sender: text(delivery.properties.user_id()),
            exchange: delivery.exchange.to_string(),
            routing_key: delivery.routing_key.to_string(),
            reply_to: text(delivery.properties.reply_to()),
            correlation_id: text(delivery.properties.correlation_id()),
            redelivered: delivery.redelivered,
            session,
            acker: delivery.acker,
            body: delivery.data,
        }
    }

    /// Acknowledges the message, so that the broker can delete it. If the connection is lost, this has no effect and
    /// the message is redelivered.
    pub async fn ack(&self) {
        let acking = self.acker.ack(BasicAckOptions::default());
        if let Err(error) = with_call_timeout("acknowledge a message", acking).await {
            tracing::debug!(%error, "failed to acknowledge a message; the broker will redeliver it");
        }
    }

    /// Rejects a message that can never be processed. The broker drops it.
    pub async fn reject(&self) {
        let rejecting = self.acker.reject(BasicRejectOptions { requeue: false });
        if let Err(error) = with_call_timeout("reject a message", rejecting).await {
            tracing::debug!(%error, "failed to reject a message; the broker will redeliver it");
        }
    }
}

/// A running consumer. Cheap to clone.
#[derive(Clone)]
pub struct Consumer {
    connected: watch::Receiver<BTreeSet<String>>,
}

impl Consumer {
    /// Starts consuming a queue on one broker.
    pub fn start(options: ConsumerOptions, tasks: &Tasks) -> (Self, mpsc::Receiver<Delivery>) {
        Self::start_on_all(
            watch::channel(vec![options.broker]).1,
            options.access,
            options.queue,
            options.prefetch,
            tasks,
        )
    }

    /// Starts consuming a queue on every broker in a list that can change.
    pub fn start_on_all(
        brokers: watch::Receiver<Vec<BrokerAddress>>,
        access: BrokerCredentials,
        queue: Queue,
        prefetch: u16,
        tasks: &Tasks,
    ) -> (Self, mpsc::Receiver<Delivery>) {
        let (sender, deliveries) = mpsc::channel(usize::from(prefetch).max(1));
        let (state, connected) = watch::channel(BTreeSet::new());
        for_each_broker(brokers, tasks, move |broker, stop| {
            let options = ConsumerOptions {
                broker,
                access: access.clone(),
                queue: queue.clone(),
                prefetch,
            };
            ConsumerTask {
                options,
                sender: sender.clone(),
                state: state.clone(),
                session: 0,
            }
            .run(stop)
        });
        (Self { connected }, deliveries)
    }

    /// Returns the names of the nodes whose brokers are connected.
    pub fn brokers(&self) -> BTreeSet<String> {
        self.connected.borrow().clone()
    }
}

struct ConsumerTask {
    options: ConsumerOptions,
    sender: mpsc::Sender<Delivery>,
    state: watch::Sender<BTreeSet<String>>,
    session: u64,
}

impl ConsumerTask {
    async fn run(mut self, shutdown: Shutdown) {
        let mut backoff = Backoff::new(INITIAL_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        while !shutdown.is_requested() && !self.sender.is_closed() {
            match shutdown.run_until(self.open()).await {
                None => return,
                Some(Err(error)) => {
                    tracing::debug!(broker = %self.options.broker, %error, "consumer is not connected");
                }
                Some(Ok((session, consumer))) => {
                    tracing::info!(broker = %self.options.broker, queue = ?self.options.queue, "consumer connected");
                    backoff.reset();
                    self.session += 1;
                    self.state
                        .send_if_modified(|names| names.insert(self.options.broker.name.clone()));
                    self.forward_deliveries(&session, consumer, &shutdown).await;
                    self.state
                        .send_if_modified(|names| names.remove(&self.options.broker.name));
                    session.close().await;
                }
            }
            if !shutdown.sleep(backoff.next_delay()).await {
                return;
            }
        }
    }

    async fn open(&self) -> Result<(Session, lapin::Consumer), MessagingError> {
        let session = Session::open(&self.options.broker, &self.options.access, "consumer").await?;
        let queue = match &self.options.queue {
            Queue::LogsEvents => topology::LOGS_EVENTS_QUEUE.to_owned(),
            Queue::Replies => topology::REPLIES_QUEUE.to_owned(),
            Queue::Metrics(node) => {
                // RabbitMQ 4.3 rejects shared queues that are not durable. A broker's older data can have such
                // a queue without the suffix, and the broker would reject other flags under the same name.
                let queue = format!("{}{node}.durable", topology::METRICS_PREFIX);
                topology::declare_bound_queue(&session.channel, &queue, topology::durable(), topology::MONITORING, "#")
                    .await?;
                queue
            }
        };
        let consumer = session.consume(&queue, self.options.prefetch).await?;
        Ok((session, consumer))
    }

    /// Forwards deliveries until the connection is lost, the queue is deleted or the receiver is dropped.
    async fn forward_deliveries(&self, session: &Session, mut consumer: lapin::Consumer, shutdown: &Shutdown) {
        let mut lost = std::pin::pin!(session.lost());
        loop {
            let delivery = tokio::select! {
                () = shutdown.requested() => return,
                why = &mut lost => {
                    tracing::info!(broker = %self.options.broker, why, "consumer lost its connection");
                    return;
                }
                next = consumer.next() => match next {
                    Some(Ok(delivery)) => delivery,
                    Some(Err(error)) => {
                        tracing::info!(broker = %self.options.broker, %error, "consumer lost its connection");
                        return;
                    }
                    None => {
                        tracing::info!(broker = %self.options.broker, "the broker cancelled the consumer");
                        return;
                    }
                },
            };
            let delivery = Delivery::new(delivery, self.session);
            if !matches!(shutdown.run_until(self.sender.send(delivery)).await, Some(Ok(()))) {
                return;
            }
        }
    }
}
