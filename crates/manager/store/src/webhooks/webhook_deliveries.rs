//! The queue of each webhook. Triggers fill it, in the transaction of each event.

use std::time::Duration;

use conclave_model::WebhookEvent;
use uuid::Uuid;

use super::queue::{CLAIM, IS_DUE, IS_EXPIRED};
use crate::cluster::hold::NO_HOLD;
use crate::connection::decode;
use crate::users::authority::Bookkeeping;
use crate::webhooks::{LOG_LENGTH, webhook_from_row};
use crate::{Store, StoreError, StoredWebhook};

/// A delivery that one manager attempts.
#[derive(Debug, Clone)]
pub struct ClaimedDelivery {
    pub id: Uuid,
    pub webhook: StoredWebhook,
    pub event: WebhookEvent,
    /// The number of this attempt, from 1. It fences the result.
    pub attempt: i32,
    position: i64,
}

/// What follows from an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptResult {
    Delivered,
    Retry { error: String, delay: Duration },
    Rejected { error: String },
}

impl Store {
    /// Claims the oldest pending delivery of one webhook, or of each, if it is due. Unless its result is stored, it is
    /// due again after `lease`. A held cluster delivers nothing.
    pub async fn deliveries_claim(
        &self,
        webhook: Option<i64>,
        lease: Duration,
    ) -> Result<Vec<ClaimedDelivery>, StoreError> {
        let sql = format!(
            "UPDATE health.webhook_deliveries d SET {CLAIM}, last_attempt_at = now()
            FROM webhooks w
            WHERE ($1::bigint IS NULL OR w.row_id = $1) AND d.state = 'pending' AND {NO_HOLD}
                AND d.position = (
                    SELECT min(position) FROM health.webhook_deliveries
                    WHERE webhook_row_id = w.row_id AND state = 'pending')
                AND {IS_DUE}
            RETURNING d.event, d.id, d.position, d.attempts AS attempt,
                w.row_id, w.tenant_name, w.name, w.receiver, w.format, w.console_url"
        );
        let client = self.writer(&Bookkeeping).await?;
        let rows = client.write_rows(&sql, &[&webhook, &lease.as_secs_f64()]).await?;
        let claimed = |row: &tokio_postgres::Row| {
            let event = decode(row)?;
            let webhook = webhook_from_row(row);
            Ok(from_row! { row => ClaimedDelivery, id, attempt, position, event: event, webhook: webhook })
        };
        rows.iter().map(claimed).collect()
    }

    /// Stores the result of an attempt. A failure is ignored if a later attempt has begun.
    pub async fn delivery_finish(&self, delivery: &ClaimedDelivery, result: &AttemptResult) -> Result<(), StoreError> {
        let (state, error, delay) = match result {
            AttemptResult::Delivered => ("delivered", None, Duration::ZERO),
            AttemptResult::Retry { error, delay } => ("pending", Some(error), *delay),
            AttemptResult::Rejected { error } => ("failed", Some(error), Duration::ZERO),
        };
        let sql = "UPDATE health.webhook_deliveries
            SET state = $3, last_error = $4, next_attempt_at = now() + make_interval(secs => $5)
            WHERE position = $1 AND state = 'pending' AND (attempts = $2 OR $3 = 'delivered')";
        let client = self.writer(&Bookkeeping).await?;
        client
            .write(
                sql,
                &[
                    &delivery.position,
                    &delivery.attempt,
                    &state,
                    &error,
                    &delay.as_secs_f64(),
                ],
            )
            .await
            .map(drop)
    }

    /// Gives up the deliveries that a failing receiver has held back for three days, and shortens the logs.
    pub async fn deliveries_expire(&self) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        // After a long outage of the cluster, each webhook gets an attempt before anything expires.
        let sql = format!(
            "UPDATE health.webhook_deliveries SET state = 'failed',
                last_error = 'not delivered within three days' || coalesce(': ' || last_error, '')
            WHERE state = 'pending' AND {IS_EXPIRED}
                AND webhook_row_id IN (SELECT webhook_row_id FROM health.webhook_deliveries WHERE state = 'pending'
                    AND last_error IS NOT NULL AND last_attempt_at > now() - interval '10 minutes')"
        );
        client.write(&sql, &[]).await?;
        let sql = "DELETE FROM health.webhook_deliveries d USING webhooks w, LATERAL (
                SELECT position FROM health.webhook_deliveries WHERE webhook_row_id = w.row_id AND state <> 'pending'
                ORDER BY position DESC OFFSET $1 LIMIT 10000) surplus
            WHERE d.position = surplus.position";
        client.write(sql, &[&LOG_LENGTH]).await.map(drop)
    }
}
