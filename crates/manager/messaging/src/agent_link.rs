//! An agent's connection to one broker (docs/development/messages.md#agents).

use futures::StreamExt;
use futures::stream::BoxStream;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};

use crate::connection::{Session, with_call_timeout};
use crate::{BrokerAddress, BrokerCredentials, Delivery, Message, MessagingError, topology};

/// An agent's broker connection. It does not reconnect: after a failure, the caller opens a new one.
pub struct AgentLink(Session);

impl AgentLink {
    /// Connects and consumes the account's queues, with up to `prefetch` unacknowledged messages per queue. The stream
    /// of deliveries ends when the connection is lost.
    ///
    /// # Errors
    /// Returns an error if the broker does not respond or does not know the account.
    pub async fn open(
        broker: &BrokerAddress,
        access: &BrokerCredentials,
        prefetch: u16,
    ) -> Result<(Self, BoxStream<'static, Delivery>), MessagingError> {
        let session = Session::open(broker, access, "agent").await?;
        let confirming = session.channel.confirm_select(ConfirmSelectOptions::default());
        with_call_timeout("enable confirmations", confirming).await?;
        let mut consumers = Vec::new();
        // The operation queue comes last, because managers treat the agent as connected once that queue has a consumer.
        for key in [topology::SERVICE, topology::OPERATION] {
            let queue = format!("{}_{key}", access.username);
            topology::declare_bound_queue(&session.channel, &queue, topology::durable(), &access.username, key).await?;
            let deliveries = session.consume(&queue, prefetch).await?.map(Result::ok);
            consumers.push(deliveries.chain(futures::stream::iter([None])));
        }
        let deliveries = futures::stream::select_all(consumers)
            .scan((), |(), next| {
                futures::future::ready(next.map(|delivery| Delivery::new(delivery, 0)))
            })
            .take_until(session.lost());
        Ok((Self(session), deliveries.boxed()))
    }

    /// Publishes a message, and waits until the broker has received it.
    ///
    /// # Errors
    /// Returns an error if the connection is lost.
    pub async fn publish(&self, message: &Message) -> Result<(), MessagingError> {
        let publishing = message.publish(&self.0.channel, BasicPublishOptions::default());
        let confirmation = with_call_timeout("publish", publishing).await?;
        with_call_timeout("wait for a confirmation", confirmation)
            .await
            .map(drop)
    }

    /// Closes the connection gracefully, after all messages that were published.
    pub async fn close(&self) {
        self.0.close().await;
    }
}
