//! Outgoing messages.

use std::time::Duration;

use lapin::options::BasicPublishOptions;
use lapin::{BasicProperties, Channel, PublisherConfirm};

/// The AMQP delivery mode that stores a message on disk.
const PERSISTENT: u8 = 2;

/// A message to publish. Each of its string fields is limited to 255 bytes.
#[derive(Debug, Clone, Default)]
pub struct Message {
    pub exchange: String,
    /// Empty for fanout exchanges.
    pub routing_key: String,
    /// The message ID and correlation ID. Consumers use it for deduplication and to match replies to requests.
    pub id: String,
    /// The routing key for the reply.
    pub reply_to: Option<String>,
    /// The account that publishes the message. The broker rejects the message if this is not the connection's account.
    pub sender: Option<String>,
    /// The time after which the broker drops the message. A message without a TTL is stored on disk.
    pub ttl: Option<Duration>,
    /// UTF-8 JSON.
    pub body: Vec<u8>,
}

impl Message {
    pub(crate) async fn publish(
        &self,
        channel: &Channel,
        options: BasicPublishOptions,
    ) -> lapin::Result<PublisherConfirm> {
        let id = self.id.as_str();
        let properties = BasicProperties::default()
            .with_message_id(id.into())
            .with_correlation_id(id.into());
        let mut properties = match self.ttl {
            Some(ttl) => properties.with_expiration(ttl.as_millis().to_string().into()),
            None => properties.with_delivery_mode(PERSISTENT),
        };
        if let Some(key) = &self.reply_to {
            properties = properties.with_reply_to(key.as_str().into());
        }
        if let Some(account) = &self.sender {
            properties = properties.with_user_id(account.as_str().into());
        }
        let exchange = self.exchange.as_str();
        let key = self.routing_key.as_str();
        channel
            .basic_publish(exchange.into(), key.into(), options, &self.body, properties)
            .await
    }
}
