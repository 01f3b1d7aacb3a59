//! An agent's connection to one broker (docs/reference/messages.md#agents).

use futures::StreamExt;
use futures::stream::BoxStream;
use lapin::options::BasicPublishOptions;

use crate::connection::{Session, within};
use crate::{Access, BrokerAddress, Delivery, Message, MessagingError, topology};

/// It is made anew, not mended.
pub struct AgentLink(Session);

impl AgentLink {
    /// Connects, and consumes the queues of the account: up to `prefetch` messages of each are unacknowledged. The deliveries end with the
    /// connection.
    ///
    /// # Errors
    /// When the broker does not answer, or does not know the account.
    pub async fn open(
        broker: &BrokerAddress,
        access: &Access,
        prefetch: u16,
    ) -> Result<(Self, BoxStream<'static, Delivery>), MessagingError> {
        let session = Session::open(broker, access, "agent").await?;
        let mut consumers = Vec::new();
        // Managers hold it for present once it takes operations.
        for key in [topology::SERVICE, topology::OPERATION] {
            let queue = format!("{}_{key}", access.username);
            topology::bound_queue(&session.channel, &queue, topology::durable(), &access.username, key).await?;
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

    /// Publishes without waiting for a confirmation.
    ///
    /// # Errors
    /// When the connection is lost.
    pub async fn publish(&self, message: &Message) -> Result<(), MessagingError> {
        within(
            "publish",
            message.publish(&self.0.channel, BasicPublishOptions::default()),
        )
        .await
        .map(drop)
    }

    /// Says goodbye, after all that was published.
    pub async fn close(&self) {
        self.0.close().await;
    }
}
