//! Publishes messages to the first broker that accepts them.
//!
//! The publisher keeps a connection open to every broker, so it never waits for a connection. It uses the `mandatory`
//! flag and publisher confirms: a broker has accepted a message once it has routed it to a queue and written it to
//! disk. Messages that one broker does not accept are sent to the next. If a broker fails during a batch, the outcome
//! of its unconfirmed messages is unknown. They are sent to the next broker with the same IDs, so consumers must
//! deduplicate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conclave_runtime::{Backoff, Shutdown, Tasks};
use futures::future::join_all;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::{Channel, Confirmation};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::access::{BrokerAddress, BrokerCredentials};
use crate::connection::{Session, for_each_broker, with_call_timeout};
use crate::error::MessagingError;
use crate::message::Message;

/// Timeout for a broker to confirm a batch, which includes writing it to disk. After it, the publisher tries the next
/// broker.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const INITIAL_RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// Publishes messages with failover between brokers. Cheap to clone.
#[derive(Clone)]
pub struct Publisher {
    inner: Arc<Inner>,
}

struct Inner {
    access: BrokerCredentials,
    brokers: watch::Receiver<Vec<BrokerAddress>>,
    links: Mutex<BTreeMap<BrokerAddress, Arc<BrokerLink>>>,
    /// Wakes the tasks that are waiting for a broker to connect.
    changed: watch::Sender<()>,
}

/// The publisher's open connection to one broker.
pub(crate) struct BrokerLink {
    pub(crate) session: Session,
    /// Set after a failure. The connection is then no longer used, and is closed and reopened.
    is_broken: AtomicBool,
    broken: Notify,
}

impl BrokerLink {
    pub(crate) fn mark_broken(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
        self.broken.notify_one();
    }
}

impl Publisher {
    /// Starts connecting to the brokers. They are tried in the order of the list: this node's broker first, then the
    /// others in ring order.
    pub fn start(access: BrokerCredentials, brokers: watch::Receiver<Vec<BrokerAddress>>, tasks: &Tasks) -> Self {
        let inner = Arc::new(Inner {
            access,
            brokers: brokers.clone(),
            links: Mutex::default(),
            changed: watch::channel(()).0,
        });
        let publisher = Self { inner };
        let this = publisher.clone();
        for_each_broker(brokers, tasks, move |address, stop| {
            this.clone().maintain_connection(address, stop)
        });
        publisher
    }

    /// Publishes a batch in order. Returns, for each message, the name of the node whose broker accepted it, or `None`
    /// if no broker confirmed it. It skips brokers that are not connected, and waits at most `CONFIRM_TIMEOUT` for each
    /// connected one.
    pub async fn publish(&self, messages: &[Message]) -> Vec<Option<String>> {
        let mut accepted_by: Vec<Option<String>> = vec![None; messages.len()];
        let brokers = self.inner.brokers.borrow().clone();
        for address in &brokers {
            let remaining: Vec<usize> = (0..messages.len())
                .filter(|index| accepted_by[*index].is_none())
                .collect();
            if remaining.is_empty() {
                break;
            }
            let Some(link) = self.inner.usable_link(address) else {
                continue;
            };
            let confirmed = publish_confirmed(&link.session.channel, messages, &remaining).await;
            if confirmed.len() < remaining.len() {
                tracing::info!(
                    broker = %address,
                    sent = remaining.len(),
                    confirmed = confirmed.len(),
                    "a broker did not accept all messages; sending them to the next broker"
                );
                link.mark_broken();
            }
            for index in confirmed {
                accepted_by[index] = Some(address.name.clone());
            }
        }
        accepted_by
    }

    /// Returns whether at least one broker is connected.
    pub fn is_connected(&self) -> bool {
        !self.usable_links().is_empty()
    }

    pub(crate) fn usable_links(&self) -> Vec<Arc<BrokerLink>> {
        let brokers = self.inner.brokers.borrow().clone();
        brokers
            .iter()
            .filter_map(|address| self.inner.usable_link(address))
            .collect()
    }

    /// Waits until at least one broker is connected.
    pub async fn connected(&self) {
        let mut changed = self.inner.changed.subscribe();
        while !self.is_connected() {
            if changed.changed().await.is_err() {
                // The sender lives as long as this value.
                return;
            }
        }
    }

    async fn maintain_connection(self, address: BrokerAddress, stop: Shutdown) {
        let mut backoff = Backoff::new(INITIAL_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        while !stop.is_requested() {
            match stop.run_until(connect(&address, &self.inner.access)).await {
                None => return,
                Some(Err(error)) => tracing::debug!(broker = %address, %error, "publisher is not connected"),
                Some(Ok(session)) => {
                    tracing::info!(broker = %address, "publisher connected");
                    backoff.reset();
                    let lost = session.lost();
                    let link = Arc::new(BrokerLink {
                        session,
                        is_broken: AtomicBool::new(false),
                        broken: Notify::new(),
                    });
                    self.inner.lock_links().insert(address.clone(), Arc::clone(&link));
                    self.inner.changed.send_replace(());
                    tokio::select! {
                        () = stop.requested() => {}
                        () = link.broken.notified() => {}
                        why = lost => tracing::info!(broker = %address, why, "publisher lost its connection"),
                    }
                    self.inner.lock_links().remove(&address);
                    link.session.close().await;
                }
            }
            if !stop.sleep(backoff.next_delay()).await {
                return;
            }
        }
    }
}

impl Inner {
    fn lock_links(&self) -> MutexGuard<'_, BTreeMap<BrokerAddress, Arc<BrokerLink>>> {
        self.links.lock()
    }

    fn usable_link(&self, address: &BrokerAddress) -> Option<Arc<BrokerLink>> {
        let link = self.lock_links().get(address).cloned();
        link.filter(|link| !link.is_broken.load(Ordering::Relaxed) && !link.session.is_blocked())
    }
}

async fn connect(address: &BrokerAddress, access: &BrokerCredentials) -> Result<Session, MessagingError> {
    let session = Session::open(address, access, "publisher").await?;
    let confirming = session.channel.confirm_select(ConfirmSelectOptions::default());
    with_call_timeout("enable publisher confirms", confirming).await?;
    Ok(session)
}

/// Publishes the messages at `indices` in order, and then waits for all confirms concurrently. Returns the indices of
/// the confirmed messages.
pub(crate) async fn publish_confirmed(channel: &Channel, messages: &[Message], indices: &[usize]) -> Vec<usize> {
    let deadline = tokio::time::Instant::now() + CONFIRM_TIMEOUT;
    let mut confirms = Vec::with_capacity(indices.len());
    for index in indices {
        let message = &messages[*index];
        let options = BasicPublishOptions {
            mandatory: true,
            ..BasicPublishOptions::default()
        };
        let publishing = message.publish(channel, options);
        match tokio::time::timeout_at(deadline, publishing).await {
            Ok(Ok(confirm)) => confirms.push((*index, confirm)),
            Ok(Err(error)) => {
                tracing::debug!(%error, "publishing failed");
                break;
            }
            Err(_) => break,
        }
    }
    let waits = confirms.into_iter().map(|(index, confirm)| async move {
        match tokio::time::timeout_at(deadline, confirm).await {
            Ok(Ok(Confirmation::Ack(None))) => Some(index),
            // The message was unroutable or rejected, the connection was lost, or the confirm timed out.
            _ => None,
        }
    });
    join_all(waits).await.into_iter().flatten().collect()
}
