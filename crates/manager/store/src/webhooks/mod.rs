//! The webhooks of tenants, and their logs.

pub(crate) mod hook_events;
mod queue;
pub(crate) mod webhook_deliveries;

use conclave_model::{TenantName, WebhookDelivery, WebhookEvent, WebhookName};
use conclave_types::WebhookFormat;
use serde_json::json;
use uuid::Uuid;

use crate::connection::decode;
use crate::{Store, StoreError, WritableResource, WritableTenant};

/// Each webhook can have one open connection, so this limit bounds a tenant's share of them.
const MAX_WEBHOOKS_PER_TENANT: i64 = 20;
/// The number of finished deliveries that the log of a webhook keeps.
pub(crate) const LOG_LENGTH: i64 = 1000;

/// A webhook to store.
#[derive(Debug, Clone)]
pub struct NewWebhook {
    pub tenant: WritableTenant,
    pub name: WebhookName,
    pub host: String,
    /// The URL and the credentials, as encrypted JSON.
    pub receiver: Vec<u8>,
    pub format: WebhookFormat,
    pub events: Vec<String>,
    pub workflows: Vec<String>,
    pub labels: Vec<String>,
    pub console_url: Option<String>,
}

/// What a delivery needs to know about its webhook.
#[derive(Debug, Clone)]
pub struct StoredWebhook {
    pub row_id: i64,
    pub tenant_name: TenantName,
    pub name: WebhookName,
    /// The URL and the credentials, as encrypted JSON.
    pub receiver: Vec<u8>,
    pub format: WebhookFormat,
    pub console_url: Option<String>,
}

pub(crate) fn webhook_from_row(row: &tokio_postgres::Row) -> StoredWebhook {
    let format = match row.get::<_, &str>("format") {
        "slack" => WebhookFormat::Slack,
        "teams" => WebhookFormat::Teams,
        _ => WebhookFormat::Json,
    };
    from_row! { row => StoredWebhook, row_id, tenant_name, name, receiver, console_url, format: format }
}

impl Store {
    /// Keeps other requests from changing the tenant's webhooks until the caller's request has ended.
    pub async fn webhooks_lock(&self, target: &crate::WritableResource<WebhookName>) -> Result<(), StoreError> {
        let lock = "SELECT FROM tenants WHERE name = $1 FOR NO KEY UPDATE";
        self.writer(target)
            .await?
            .write(lock, &[target.tenant()])
            .await
            .map(drop)
    }

    /// Creates a webhook or replaces its settings. The caller becomes its owner, and its pending deliveries are retried
    /// at once.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] if the tenant has too many webhooks.
    pub async fn webhook_put(&self, new: &NewWebhook) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        let tenant = new.tenant.name();
        transaction
            .read("SELECT FROM tenants WHERE name = $1 FOR NO KEY UPDATE", &[tenant])
            .await?;
        let sql = "SELECT count(*) FROM webhooks WHERE tenant_name = $1 AND name <> $2";
        let others: i64 = transaction.read_one(sql, &[tenant, &new.name]).await?.get(0);
        if others >= MAX_WEBHOOKS_PER_TENANT {
            return Err(StoreError::Illegal(format!(
                "a tenant can have at most {MAX_WEBHOOKS_PER_TENANT} webhooks"
            )));
        }
        let sql = "WITH stored AS (
                INSERT INTO webhooks
                    (tenant_name, name, host, receiver, format, events, workflows, labels, console_url, created_by)
                VALUES ($1, $2, $3, $4, $5::jsonb #>> '{}', $6, $7, $8, $9, $10)
                ON CONFLICT (tenant_name, name) DO UPDATE SET host = $3, receiver = $4, format = excluded.format,
                    events = $6, workflows = $7, labels = $8, console_url = $9, created_by = $10
                RETURNING row_id)
            UPDATE health.webhook_deliveries SET next_attempt_at = now() FROM stored
            WHERE webhook_row_id = row_id AND state = 'pending' AND last_error IS NOT NULL";
        transaction
            .write(
                sql,
                &[
                    tenant,
                    &new.name,
                    &new.host,
                    &new.receiver,
                    &json!(new.format),
                    &new.events,
                    &new.workflows,
                    &new.labels,
                    &new.console_url,
                    &new.tenant.user_id(),
                ],
            )
            .await?;
        transaction.commit().await
    }

    /// Returns a webhook with its encrypted settings, if it exists.
    pub async fn webhook_find(
        &self,
        tenant: &TenantName,
        name: &WebhookName,
    ) -> Result<Option<StoredWebhook>, StoreError> {
        let sql = "SELECT row_id, tenant_name, name, receiver, format, console_url FROM webhooks
            WHERE tenant_name = $1 AND name = $2";
        let row = self.client().await?.read_opt(sql, &[tenant, name]).await?;
        Ok(row.as_ref().map(webhook_from_row))
    }

    /// Deletes a webhook with its queue and its log.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the webhook does not exist.
    pub async fn webhook_delete(&self, target: &WritableResource<WebhookName>) -> Result<(), StoreError> {
        let sql = "DELETE FROM webhooks WHERE tenant_name = $1 AND name = $2";
        match self
            .writer(target)
            .await?
            .write(sql, &[target.tenant(), target.id()])
            .await?
        {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }

    /// Returns the newest deliveries of a webhook, newest first.
    pub async fn webhook_log(
        &self,
        tenant: &TenantName,
        name: &WebhookName,
    ) -> Result<Vec<WebhookDelivery>, StoreError> {
        let sql = "SELECT api_webhook_delivery(d) FROM health.webhook_deliveries d
            WHERE position IN (SELECT webhook_log(row_id, $3) FROM webhooks WHERE tenant_name = $1 AND name = $2)
            ORDER BY position DESC";
        let rows = self.client().await?.read(sql, &[tenant, name, &LOG_LENGTH]).await?;
        rows.iter().map(decode).collect()
    }

    /// Adds a test, which has had its only attempt, to the log.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the webhook does not exist.
    pub async fn webhook_log_test(
        &self,
        target: &WritableResource<WebhookName>,
        id: Uuid,
        event: &WebhookEvent,
        error: Option<&str>,
    ) -> Result<WebhookDelivery, StoreError> {
        let sql = "INSERT INTO health.webhook_deliveries AS d
                (id, webhook_row_id, event, state, attempts, last_attempt_at, last_error)
            SELECT $3, row_id, $4, CASE WHEN $5::text IS NULL THEN 'delivered' ELSE 'failed' END, 1, now(), $5
            FROM webhooks WHERE tenant_name = $1 AND name = $2 RETURNING api_webhook_delivery(d)";
        let client = self.writer(target).await?;
        let row = client
            .write_opt(sql, &[target.tenant(), target.id(), &id, &json!(event), &error])
            .await?;
        decode(&row.ok_or_else(|| target.not_found())?)
    }
}
