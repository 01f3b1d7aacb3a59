//! Takes messages from a queue of one broker.
//!
//! The connection is kept open and made anew when it is lost. Deliveries come through a bounded channel; no more of them are
//! under way than the prefetch allows. What is not acknowledged when the connection is lost comes again.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_runtime::{Backoff, Shutdown, Tasks};
use futures::StreamExt;
use lapin::Acker;
use lapin::options::{BasicAckOptions, BasicRejectOptions};
use tokio::sync::{mpsc, watch};

use crate::access::{Access, BrokerAddress};
use crate::connection::{Session, for_each_broker, within};
use crate::error::MessagingError;
use crate::topology;

const RECONNECT_FIRST: Duration = Duration::from_millis(100);
const RECONNECT_MOST: Duration = Duration::from_secs(2);

/// The queues that managers consume.
#[derive(Debug, Clone)]
pub enum Queue {
    /// Logs and events.
    LogsEvents,
    /// The replies of agents.
    Replies,
    /// The copy of all metrics for the node of this name.
    Metrics(String),
}

/// What to consume.
#[derive(Debug, Clone)]
pub struct ConsumerOptions {
    /// Which broker.
    pub broker: BrokerAddress,
    /// How to log in.
    pub access: Access,
    /// Which queue.
    pub queue: Queue,
    /// Most messages that are delivered and not acknowledged.
    pub prefetch: u16,
}

/// A message that was delivered.
pub struct Delivery {
    /// The content.
    pub body: Vec<u8>,
    /// The producer's name for the message, if it gave one.
    pub message_id: Option<String>,
    /// Where it was published.
    pub exchange: String,
    /// With which key.
    pub routing_key: String,
    /// The routing key of its reply.
    pub reply_to: Option<String>,
    /// What a reply belongs to.
    pub correlation_id: Option<String>,
    /// Whether it was delivered before, perhaps.
    pub redelivered: bool,
    /// Grows with each connection: what was not acknowledged in one comes again in the next.
    pub session: u64,
    acker: Acker,
}

impl Delivery {
    pub(crate) fn new(delivery: lapin::message::Delivery, session: u64) -> Self {
        let text = |text: &Option<lapin::types::ShortString>| text.as_ref().map(ToString::to_string);
        Self {
            message_id: text(delivery.properties.message_id()),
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

    /// The message is done with; the broker may forget it. Without effect when the connection is lost: then it comes again.
    pub async fn ack(&self) {
        let acking = self.acker.ack(BasicAckOptions::default());
        if let Err(error) = within("acknowledge a message", acking).await {
            tracing::debug!(%error, "failed to acknowledge a message; the broker will redeliver it");
        }
    }

    /// The message can never be dealt with; the broker drops it.
    pub async fn reject(&self) {
        let rejecting = self.acker.reject(BasicRejectOptions { requeue: false });
        if let Err(error) = within("reject a message", rejecting).await {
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
    /// Starts consuming.
    pub fn start(options: ConsumerOptions, tasks: &Tasks) -> (Self, mpsc::Receiver<Delivery>) {
        Self::of_all(
            watch::channel(vec![options.broker]).1,
            options.access,
            options.queue,
            options.prefetch,
            tasks,
        )
    }

    /// Starts consuming a queue on every broker of a list that changes.
    pub fn of_all(
        brokers: watch::Receiver<Vec<BrokerAddress>>,
        access: Access,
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
            Task {
                options,
                sender: sender.clone(),
                state: state.clone(),
                session: 0,
            }
            .run(stop)
        });
        (Self { connected }, deliveries)
    }

    /// The nodes whose brokers it is connected to.
    pub fn brokers(&self) -> BTreeSet<String> {
        self.connected.borrow().clone()
    }
}

struct Task {
    options: ConsumerOptions,
    sender: mpsc::Sender<Delivery>,
    state: watch::Sender<BTreeSet<String>>,
    session: u64,
}

impl Task {
    async fn run(mut self, shutdown: Shutdown) {
        let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_MOST);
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
                        .send_if_modified(|all| all.insert(self.options.broker.name.clone()));
                    self.take(&session, consumer, &shutdown).await;
                    self.state.send_if_modified(|all| all.remove(&self.options.broker.name));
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
                let queue = format!("{}{node}", topology::METRICS_PREFIX);
                topology::bound_queue(&session.channel, &queue, Default::default(), topology::MONITORING, "#").await?;
                queue
            }
        };
        let consumer = session.consume(&queue, self.options.prefetch).await?;
        Ok((session, consumer))
    }

    /// Passes deliveries on until the connection, the queue or the receiver is gone.
    async fn take(&self, session: &Session, mut consumer: lapin::Consumer, shutdown: &Shutdown) {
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
