//! Delivers the queued events of tenants' webhooks. Each webhook with a due event gets a task of its own, so a slow
//! receiver delays only its own events.

use std::sync::Arc;
use std::time::Duration;

use conclave_net::{WebhookFailure, WebhookReceiver};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_services::Services;
use conclave_store::{AttemptResult, ClaimedDelivery, StoreError, WorkKind, retry_on_unavailable};
use tokio::sync::watch;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The time after which another manager repeats an attempt that has no result.
const LEASE: Duration = ATTEMPT_TIMEOUT.saturating_add(Duration::from_secs(2));
/// It also covers the decryption of the settings and the lookups for the egress filter.
const ATTEMPT_TIMEOUT: Duration = WebhookReceiver::TIMEOUT.saturating_add(Duration::from_secs(5));

pub(crate) fn start(services: &Arc<Services>, schema: &watch::Receiver<bool>, tasks: &Tasks) {
    let job = Job::new("webhook deliveries")
        .every(POLL_INTERVAL)
        .first_delay(POLL_INTERVAL)
        .needs(schema)
        .only_while(crate::is_leader(services))
        .quiet();
    let dispatcher = Dispatcher {
        services: Arc::clone(services),
        tasks: tasks.clone(),
        next_expiry: Instant::now() + EXPIRY_INTERVAL,
    };
    tasks.spawn_job(job, dispatcher);
}

struct Dispatcher {
    services: Arc<Services>,
    tasks: Tasks,
    next_expiry: Instant,
}

impl Work for Dispatcher {
    async fn round(&mut self) -> RoundResult {
        let store = &self.services.store;
        let claimed = if store.may_have_work(WorkKind::Webhooks).await {
            store.deliveries_claim(None, LEASE).await?
        } else {
            Vec::new()
        };
        for delivery in claimed {
            let services = Arc::clone(&self.services);
            // One tenant's webhook must not fail the job. Its backlog shows in `conclave_webhook_queue_age_seconds`.
            let delivering = async move {
                if let Err(error) = deliver_from(&services, delivery).await {
                    tracing::warn!(%error, "failed to continue the deliveries of a webhook; retrying later");
                }
            };
            self.tasks
                .spawn("webhook delivery", self.tasks.until_shutdown(delivering));
        }
        if Instant::now() >= self.next_expiry {
            store.deliveries_expire().await?;
            self.next_expiry = Instant::now() + EXPIRY_INTERVAL;
        }
        Ok(Round::Done)
    }
}

/// Attempts a delivery, and then the next ones of its webhook for as long as they are due.
async fn deliver_from(services: &Services, first: ClaimedDelivery) -> Result<(), StoreError> {
    let mut next = Some(first);
    while let Some(delivery) = next {
        let sending = services.webhook_send(&delivery.webhook, delivery.id, &delivery.event);
        let timed_out = |_| Err(WebhookFailure::Request("the attempt timed out".into()));
        let sent = tokio::time::timeout(ATTEMPT_TIMEOUT, sending)
            .await
            .unwrap_or_else(timed_out);
        let result = judge(sent, delivery.attempt);
        retry_on_unavailable(|| services.store.delivery_finish(&delivery, &result)).await?;
        next = services
            .store
            .deliveries_claim(Some(delivery.webhook.row_id), LEASE)
            .await?
            .pop();
    }
    Ok(())
}

fn judge(sent: Result<(), WebhookFailure>, attempt: i32) -> AttemptResult {
    let Err(failure) = sent else {
        return AttemptResult::Delivered;
    };
    let error = failure.to_string();
    match failure.retry_delay(attempt.unsigned_abs()) {
        Some(delay) => AttemptResult::Retry { error, delay },
        None => AttemptResult::Rejected { error },
    }
}
