//! Brings the replies of Python agents from the brokers into the record, where the execution's owner finds them.

use conclave_messaging::{Consumer, Queue};
use conclave_operations::Outcome;
use conclave_runtime::Tasks;
use conclave_store::patiently;

use crate::Fleet;

const PREFETCH: u16 = 16;

impl Fleet {
    /// Every manager takes from every broker: that of a dead manager runs on.
    pub(crate) async fn take_replies(&self, tasks: &Tasks) {
        let options = &self.options;
        let (_, mut replies) = Consumer::of_all(
            options.brokers.clone(),
            options.access.clone(),
            Queue::Replies,
            PREFETCH,
            tasks,
        );
        while let Some(delivery) = replies.recv().await {
            let reply = serde_json::json!(Outcome::from_reply(&delivery.body)).to_string();
            let offer = delivery.correlation_id.as_deref().unwrap_or_default();
            // An agent publishes to its own exchange alone.
            if let Err(error) = patiently(|| options.store.remote_task_reply(&delivery.exchange, offer, &reply)).await {
                tracing::warn!(%error, agent = delivery.exchange, "failed to store an agent's reply");
            }
            delivery.ack().await;
        }
    }
}
