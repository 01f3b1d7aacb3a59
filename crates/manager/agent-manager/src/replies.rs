//! Moves the replies of Python agents from the brokers to the database, where the execution's owner reads them.

use conclave_messaging::{Consumer, Queue};
use conclave_operations::Outcome;
use conclave_runtime::Tasks;
use conclave_store::retry_on_unavailable;

use crate::AgentManager;

const PREFETCH: u16 = 16;

impl AgentManager {
    /// Consumes and stores replies. Every manager consumes from every broker, because a broker keeps running when its
    /// manager dies.
    pub(crate) async fn consume_replies(&self, tasks: &Tasks) {
        let options = &self.options;
        let (_, mut replies) = Consumer::start_on_all(
            options.brokers.clone(),
            options.access.clone(),
            Queue::Replies,
            PREFETCH,
            tasks,
        );
        while let Some(delivery) = replies.recv().await {
            let reply = serde_json::json!(Outcome::from_reply(&delivery.body)).to_string();
            let offer = delivery.correlation_id.as_deref().unwrap_or_default();
            // The exchange identifies the sender, because an agent can publish replies only to its own exchange.
            if let Err(error) =
                retry_on_unavailable(|| options.store.remote_task_reply(&delivery.exchange, offer, &reply)).await
            {
                tracing::warn!(%error, agent = delivery.exchange, "failed to store an agent's reply");
            }
            delivery.ack().await;
        }
    }
}
