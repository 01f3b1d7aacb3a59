//! What is published.

use std::time::Duration;

use lapin::options::BasicPublishOptions;
use lapin::{BasicProperties, Channel, PublisherConfirm};

/// AMQP's number for "keep it on disk".
const PERSISTENT: u8 = 2;

/// A message to be published. Its texts have at most 255 bytes.
#[derive(Debug, Clone, Default)]
pub struct Message {
    /// Where to.
    pub exchange: String,
    /// Empty for fanout exchanges.
    pub routing_key: String,
    /// By which a repetition is told, and what a reply belongs to.
    pub id: String,
    /// The routing key of its reply.
    pub reply_to: Option<String>,
    /// After which it is dropped. Without one it is kept on disk.
    pub lifetime: Option<Duration>,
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
        let mut properties = match self.lifetime {
            Some(lifetime) => properties.with_expiration(lifetime.as_millis().to_string().into()),
            None => properties.with_delivery_mode(PERSISTENT),
        };
        if let Some(key) = &self.reply_to {
            properties = properties.with_reply_to(key.as_str().into());
        }
        let (exchange, key) = (self.exchange.as_str(), self.routing_key.as_str());
        channel
            .basic_publish(exchange.into(), key.into(), options, &self.body, properties)
            .await
    }
}
