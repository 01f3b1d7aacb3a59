//! Sends messages from a manager to an agent, through the broker that the agent is connected to.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::FieldTable;

use crate::connection::with_call_timeout;
use crate::publisher::{BrokerLink, publish_confirmed};
use crate::{Message, MessagingError, Publisher, topology};

/// The broker connection on which an agent was found. When an agent's route changes, messages sent on the old route may
/// be lost.
#[derive(Clone)]
pub struct AgentRoute {
    link: Arc<BrokerLink>,
    queue: String,
}

impl PartialEq for AgentRoute {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.link, &other.link) && self.queue == other.queue
    }
}

impl Publisher {
    /// Returns the route to the agent with this queue, if the agent is consuming operations from any broker.
    pub async fn route(&self, queue: &str) -> Option<AgentRoute> {
        let probes = self.usable_links().into_iter().map(|link| async move {
            let route = AgentRoute {
                link,
                queue: queue.to_owned(),
            };
            route.is_alive().await.then_some(route)
        });
        // Wait for every probe to finish, so that each one closes its channel.
        futures::future::join_all(probes).await.into_iter().flatten().next()
    }
}

impl AgentRoute {
    /// Returns whether the agent is still consuming from this broker.
    pub async fn is_alive(&self) -> bool {
        let queue = format!("{}_{}", self.queue, topology::OPERATION);
        let Ok(channel) = self.link.session.temporary_channel().await else {
            self.link.mark_broken();
            return false;
        };
        topology::inspect_queue(&channel, &queue)
            .await
            .is_ok_and(|queue| queue.consumer_count() > 0)
    }

    /// Sends an operation, and returns whether the broker confirmed it. The reply arrives in
    /// [`topology::REPLIES_QUEUE`] of any broker, with `id` as its correlation ID.
    pub async fn send(&self, id: &str, body: Vec<u8>, ttl: Duration) -> bool {
        let message = self.message(topology::OPERATION, id, topology::reply_key(&self.queue), body, ttl);
        let is_confirmed = !publish_confirmed(&self.link.session.channel, &[message], &[0])
            .await
            .is_empty();
        if !is_confirmed {
            self.link.mark_broken();
        }
        is_confirmed
    }

    /// Sends a service task and waits for its reply. `id` must be unique.
    ///
    /// # Errors
    /// Returns an error if no reply arrives within `timeout`.
    pub async fn request(&self, id: &str, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, MessagingError> {
        let channel = self.link.session.temporary_channel().await?;
        let queue = format!("{}_response_{id}", self.queue);
        let temporary = QueueDeclareOptions {
            exclusive: true,
            auto_delete: true,
            ..QueueDeclareOptions::default()
        };
        topology::declare_bound_queue(&channel, &queue, temporary, &self.queue, &queue).await?;
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let consuming = channel.basic_consume(queue.as_str().into(), "".into(), options, FieldTable::default());
        let mut replies = with_call_timeout("consume", consuming).await?;
        let message = self.message(topology::SERVICE, id, queue, body, timeout);
        with_call_timeout("publish", message.publish(&channel, Default::default())).await?;
        let action = "waiting for the agent's reply";
        let reply = tokio::time::timeout(timeout, replies.next()).await.ok().flatten();
        let reply = reply.ok_or(MessagingError::Timeout {
            action,
            seconds: timeout.as_secs(),
        })?;
        Ok(reply.map_err(MessagingError::amqp(action))?.data)
    }

    fn message(&self, key: &str, id: &str, reply_to: String, body: Vec<u8>, ttl: Duration) -> Message {
        Message {
            sender: None,
            exchange: self.queue.clone(),
            routing_key: key.into(),
            id: id.into(),
            reply_to: Some(reply_to),
            ttl: Some(ttl),
            body,
        }
    }
}
