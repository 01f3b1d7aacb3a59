//! The webhooks of tenants (docs/applications/automation.md#webhooks). `conclave-monitoring` works through their
//! queues.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_model::{
    List, New, PutWebhook, Time, UpdateWebhook, Webhook, WebhookDelivery, WebhookEvent, WebhookEventType, WebhookName,
    summarize_error,
};
use conclave_net::{HttpsClient, TrustedCas, WebhookFailure, WebhookMessage, WebhookReceiver, check_credential_url};
use conclave_runtime::clock;
use conclave_store::{EncryptedValueKind, NewWebhook, StoreError, StoredWebhook, check_only};
use conclave_types::{Credential, SecretUrl, WebhookFormat};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use crate::labels::{parse_key, parse_value};
use crate::secrets::location;
use crate::{Error, Result, Services, Session};

const DEFAULT_EVENTS: [WebhookEventType; 2] = [WebhookEventType::ExecutionFailed, WebhookEventType::HealthChanged];
/// Every event of the tenant is compared with the filters, so their size is limited.
const MAX_FILTER_ITEMS: usize = 50;
const MAX_FILTER_LENGTH: usize = 600;
const MAX_CA_CERT_BYTES: usize = 64 << 10;
const PATH_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The settings that are stored encrypted.
#[derive(Serialize, Deserialize)]
struct Confidential {
    url: SecretUrl,
    secret: Credential,
    authorization: Option<Credential>,
    ca_cert: Option<String>,
}

/// The body in the format `json`.
#[derive(Serialize)]
struct Payload<'a> {
    id: Uuid,
    #[serde(flatten)]
    event: &'a WebhookEvent,
    text: &'a str,
    url: &'a str,
}

impl Session {
    pub async fn webhook_put(&self, name: New<WebhookName>, request: PutWebhook) -> Result<Webhook> {
        let tenant = self.writable_tenant()?;
        let events = request.events.unwrap_or_else(|| {
            let approvals = self.check_approvals_are_supported().ok();
            let approvals = approvals.map(|()| WebhookEventType::ApprovalRequested);
            DEFAULT_EVENTS.into_iter().chain(approvals).collect()
        });
        if events.contains(&WebhookEventType::ApprovalRequested) {
            self.check_approvals_are_supported()?;
        }
        if events.is_empty() || events.len() > MAX_FILTER_ITEMS || events.contains(&WebhookEventType::Test) {
            return Err(Error::bad_request(
                "events: at least one type is expected, and `webhook.test` is not allowed",
            ));
        }
        check_filter("workflows", &request.workflows)?;
        check_filter("labels", &request.labels)?;
        let labels = request.labels.iter().map(|filter| normalize_label_filter(filter));
        let labels = labels.collect::<Result<Vec<_>>>()?;
        let ca_cert = request.ca_cert.filter(|pem| !pem.is_empty());
        if let Some(pem) = &ca_cert {
            self.client_trusting(pem).await?;
        }
        if request
            .console_url
            .as_deref()
            .is_some_and(|url| WebhookReceiver::parse_url(url).is_err())
        {
            return Err(Error::bad_request("console_url must be an http:// or https:// URL"));
        }
        let secret = match (request.secret, self.store.webhook_find(tenant.name(), &name).await?) {
            (Some(secret), _) => secret,
            (None, Some(existing)) => self.confidential(&existing).await?.secret,
            (None, None) => format!("whsec_{}", STANDARD.encode(conclave_auth::new_secret(36))).into(),
        };
        let confidential = Confidential {
            url: request.url,
            secret,
            authorization: request.authorization,
            ca_cert,
        };
        let receiver = confidential.receiver(request.format)?;
        if receiver
            .url()
            .authority()
            .is_some_and(|authority| authority.as_str().contains('@'))
        {
            return Err(Error::bad_request(
                "url: a user name is not supported; use `authorization`",
            ));
        }
        check_credential_url(receiver.url()).map_err(|error| Error::bad_request(format!("url: {error}")))?;
        let place = location(EncryptedValueKind::WebhookReceiver, tenant.name(), &name);
        let new = NewWebhook {
            tenant,
            name: name.into_inner(),
            host: receiver.url().host().unwrap_or_default().to_owned(),
            receiver: self
                .secrets
                .encrypt(&place, &serde_json::to_string(&confidential)?)
                .await?,
            format: request.format,
            events: events.iter().map(ToString::to_string).collect(),
            workflows: request.workflows,
            labels,
            console_url: request.console_url,
        };
        self.store.webhook_put(&new).await?;
        Ok(Webhook {
            secret: Some(WebhookReceiver::standard_secret(&confidential.secret)),
            ..self.get(new.name).await?
        })
    }

    /// Changes only the settings that the request names.
    pub async fn webhook_update(&self, name: WebhookName, request: UpdateWebhook) -> Result<Webhook> {
        let target = self.modifiable(&name).await?;
        self.store.webhooks_lock(&target).await?;
        let stored = self.store.webhook_find(target.tenant(), &name).await?;
        let stored = stored.ok_or_else(|| StoreError::not_found("Webhook", &name))?;
        let confidential = self.confidential(&stored).await?;
        let current: Webhook = self.read(&name).await?;
        let authorization = request.authorization.or(confidential.authorization);
        let settings = PutWebhook {
            url: request.url.unwrap_or(confidential.url),
            format: request.format.unwrap_or(current.format),
            events: Some(request.events.unwrap_or(current.events)),
            workflows: request.workflows.unwrap_or(current.workflows),
            labels: request.labels.unwrap_or(current.labels),
            secret: None,
            authorization: authorization.filter(|header| !header.expose().is_empty()),
            ca_cert: request.ca_cert.or(confidential.ca_cert),
            console_url: request
                .console_url
                .or(current.console_url)
                .filter(|url| !url.is_empty()),
        };
        let webhook = self.webhook_put(New::parse(name.0)?, settings).await?;
        Ok(Webhook {
            secret: None,
            ..webhook
        })
    }

    pub async fn webhook_delete(&self, name: WebhookName) -> Result<Webhook> {
        let target = self.modifiable(&name).await?;
        let webhook = self.get(name).await?;
        self.store.webhook_delete(&target).await?;
        Ok(webhook)
    }

    pub async fn webhook_deliveries(&self, name: WebhookName) -> Result<List<WebhookDelivery>> {
        let webhook: Webhook = self.get(name).await?;
        Ok(List::complete(
            self.store.webhook_log(&webhook.tenant_name, &webhook.name).await?,
        ))
    }

    /// Sends a test event at once, ahead of the queue.
    pub async fn webhook_test(&self, name: WebhookName) -> Result<WebhookDelivery> {
        let target = self.modifiable(&name).await?;
        let webhook = self.store.webhook_find(target.tenant(), &name).await?;
        let webhook = webhook.ok_or_else(|| StoreError::not_found("Webhook", &name))?;
        check_only::stop().await;
        let event = WebhookEvent {
            event_type: WebhookEventType::Test,
            timestamp: Time(clock::now()),
            tenant_name: target.tenant().clone(),
            deployment_id: None,
            execution_id: None,
            workflow_id: None,
            health: None,
            previous_health: None,
            error: None,
        };
        let id = Uuid::new_v4();
        let sent = self.webhook_send(&webhook, id, &event).await;
        let error = sent.err().map(|failure| failure.to_string());
        Ok(self
            .store
            .webhook_log_test(&target, id, &event, error.as_deref())
            .await?)
    }
}

impl Confidential {
    fn receiver(&self, format: WebhookFormat) -> Result<WebhookReceiver> {
        WebhookReceiver::new(&self.url, format, Some(&self.secret), self.authorization.as_ref())
            .map_err(|error| Error::bad_request(error.to_string()))
    }
}

impl Services {
    async fn confidential(&self, webhook: &StoredWebhook) -> Result<Confidential> {
        let place = location(EncryptedValueKind::WebhookReceiver, &webhook.tenant_name, &webhook.name);
        Ok(serde_json::from_str(
            &self.secrets.decrypt(&place, &webhook.receiver).await?,
        )?)
    }

    /// Returns a client that applies the egress filter and trusts only a webhook's own CAs.
    async fn client_trusting(&self, pem: &str) -> Result<HttpsClient> {
        if pem.len() > MAX_CA_CERT_BYTES {
            return Err(Error::bad_request(format!(
                "ca_cert: at most {MAX_CA_CERT_BYTES} bytes are expected"
            )));
        }
        let filter = self.egress_filter().await;
        let client = HttpsClient::with_egress_filter(filter, &TrustedCas::Only(pem.to_owned()));
        client.map_err(|error| Error::bad_request(format!("ca_cert: {error}")))
    }

    /// Makes one attempt to send an event, through the egress filter.
    pub async fn webhook_send(
        &self,
        webhook: &StoredWebhook,
        id: Uuid,
        event: &WebhookEvent,
    ) -> Result<(), WebhookFailure> {
        let failed = |error: &dyn std::fmt::Display| WebhookFailure::Request(error.to_string());
        let confidential = self.confidential(webhook).await.map_err(|error| failed(&error))?;
        let receiver = confidential.receiver(webhook.format).map_err(|error| failed(&error))?;
        let client = match &confidential.ca_cert {
            Some(pem) => self.client_trusting(pem).await,
            None => self.filtered_client().await,
        };
        let client = client.map_err(|error| failed(&error))?;

        let console_url = webhook.console_url.clone().unwrap_or_else(|| self.cluster.rest_url());
        let url = format!("{}{}", console_url.trim_end_matches('/'), console_path(event));
        let mut text = event.summary();
        if let Some(error) = &event.error {
            text = format!("{text}: {}", summarize_error(error));
        }
        let message = WebhookMessage {
            id: id.to_string(),
            event: json!(Payload {
                id,
                event,
                text: &text,
                url: &url
            }),
            text,
            link: Some(url),
        };
        receiver.send(&client, &message).await
    }
}

fn check_filter(name: &str, items: &[String]) -> Result<()> {
    let is_valid = |item: &String| (1..=MAX_FILTER_LENGTH).contains(&item.len()) && !item.starts_with('=');
    if items.len() <= MAX_FILTER_ITEMS && items.iter().all(is_valid) {
        return Ok(());
    }
    Err(Error::bad_request(format!(
        "{name}: at most {MAX_FILTER_ITEMS} names of 1 to {MAX_FILTER_LENGTH} characters are expected"
    )))
}

/// Returns a filter as `KEY` or `KEY=VALUE`. `cfy` writes labels with a colon.
fn normalize_label_filter(filter: &str) -> Result<String> {
    let invalid = |error: Error| Error::bad_request(format!("labels: {error}"));
    let Some((key, value)) = filter.split_once([':', '=']) else {
        return parse_key(filter).map_err(invalid);
    };
    let key = parse_key(key).map_err(invalid)?;
    // A label's value can be empty, but in a filter that is most likely a mistake, which would suppress all events.
    if value.is_empty() {
        return Err(Error::bad_request(format!(
            "labels: {filter} has no value; use {key} to match any value"
        )));
    }
    let value = parse_value(&key, &json!(value)).map_err(invalid)?;
    Ok(format!("{key}={value}"))
}

/// Returns the page of the console that shows an event.
fn console_path(event: &WebhookEvent) -> String {
    let page = match (event.event_type, &event.deployment_id, event.execution_id) {
        (WebhookEventType::HealthChanged, Some(id), _) => {
            format!("deployments/{}", utf8_percent_encode(id, PATH_SEGMENT))
        }
        (_, _, Some(id)) => format!("executions/{id}"),
        _ => "webhooks".to_owned(),
    };
    format!(
        "/console/tenants/{}/{page}",
        utf8_percent_encode(&event.tenant_name, PATH_SEGMENT)
    )
}
