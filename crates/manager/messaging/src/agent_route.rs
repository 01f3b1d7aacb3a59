//! The managers' way to an agent: through the broker that it is connected to.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::FieldTable;

use crate::connection::within;
use crate::publisher::{Open, send};
use crate::{Message, MessagingError, Publisher, topology};

/// Where an agent was found. What was sent along one route may be lost when there is another.
#[derive(Clone)]
pub struct AgentRoute {
    open: Arc<Open>,
    queue: String,
}

impl PartialEq for AgentRoute {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.open, &other.open) && self.queue == other.queue
    }
}

impl Publisher {
    /// The way to the agent of this queue, if it takes operations from any broker.
    pub async fn route(&self, queue: &str) -> Option<AgentRoute> {
        let looks = self.open_links().into_iter().map(|open| async move {
            let route = AgentRoute {
                open,
                queue: queue.to_owned(),
            };
            route.holds().await.then_some(route)
        });
        // Each is seen to its end, which closes its channel.
        futures::future::join_all(looks).await.into_iter().flatten().next()
    }
}

impl AgentRoute {
    /// Whether the agent is still there.
    pub async fn holds(&self) -> bool {
        let queue = format!("{}_{}", self.queue, topology::OPERATION);
        let Ok(channel) = self.open.session.side_channel().await else {
            self.open.give_up();
            return false;
        };
        topology::look(&channel, &queue)
            .await
            .is_ok_and(|queue| queue.consumer_count() > 0)
    }

    /// Sends an operation; whether the broker has taken it. A reply comes to [`topology::REPLIES_QUEUE`] of any broker, under `id`.
    pub async fn send(&self, id: &str, body: Vec<u8>, lifetime: Duration) -> bool {
        let message = self.message(
            topology::OPERATION,
            id,
            topology::reply_key(&self.queue),
            body,
            lifetime,
        );
        let is_taken = !send(&self.open.session.channel, &[message], &[0]).await.is_empty();
        if !is_taken {
            self.open.give_up();
        }
        is_taken
    }

    /// Sends a service task, and waits for its reply. `id` is unique.
    ///
    /// # Errors
    /// When there is none within `limit`.
    pub async fn ask(&self, id: &str, body: Vec<u8>, limit: Duration) -> Result<Vec<u8>, MessagingError> {
        let channel = self.open.session.side_channel().await?;
        let queue = format!("{}_response_{id}", self.queue);
        let passing = QueueDeclareOptions {
            exclusive: true,
            auto_delete: true,
            ..QueueDeclareOptions::default()
        };
        topology::bound_queue(&channel, &queue, passing, &self.queue, &queue).await?;
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let consuming = channel.basic_consume(queue.as_str().into(), "".into(), options, FieldTable::default());
        let mut replies = within("consume", consuming).await?;
        let message = self.message(topology::SERVICE, id, queue, body, limit);
        within("publish", message.publish(&channel, Default::default())).await?;
        let what = "waiting for the agent's reply";
        let reply = tokio::time::timeout(limit, replies.next()).await.ok().flatten();
        let reply = reply.ok_or(MessagingError::Timeout {
            what,
            seconds: limit.as_secs(),
        })?;
        Ok(reply.map_err(MessagingError::amqp(what))?.data)
    }

    fn message(&self, key: &str, id: &str, reply_to: String, body: Vec<u8>, lifetime: Duration) -> Message {
        Message {
            exchange: self.queue.clone(),
            routing_key: key.into(),
            id: id.into(),
            reply_to: Some(reply_to),
            lifetime: Some(lifetime),
            body,
        }
    }
}
