//! The webhooks of tenants, and their deliveries (docs/applications/automation.md#webhooks).

use conclave_types::{Credential, SecretUrl, WebhookFormat};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DeploymentId, ExecutionId, HealthStatus, TenantName, Time, Username, WebhookName};

string_enum! {
    #[derive(Copy)]
    WebhookEventType {
        ExecutionSucceeded = "execution.succeeded",
        ExecutionFailed = "execution.failed",
        ExecutionCancelled = "execution.cancelled",
        ApprovalRequested = "execution.approval_requested",
        HealthChanged = "deployment.health_changed",
        Test = "webhook.test",
    }
}

string_enum! {
    #[derive(Copy)]
    DeliveryState { Pending = "pending", Delivered = "delivered", Failed = "failed", }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Webhook {
    pub name: WebhookName,
    pub tenant_name: TenantName,
    pub created_by: Username,
    pub created_at: Time,
    /// The host of the URL. The rest is never returned, because it often contains a token.
    pub host: String,
    pub format: WebhookFormat,
    pub events: Vec<WebhookEventType>,
    pub workflows: Vec<String>,
    pub labels: Vec<String>,
    pub console_url: Option<String>,
    /// The number of events that have not been delivered yet.
    pub pending: i64,
    /// The last ten deliveries and the oldest pending one, newest first.
    pub recent_deliveries: Vec<WebhookDelivery>,
    /// The secret for the signature, as `whsec_` and Base64. Only the response to `PUT` has it.
    pub secret: Option<Credential>,
}

/// The settings of a webhook that change. An empty string removes an optional one.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateWebhook {
    pub url: Option<SecretUrl>,
    pub format: Option<WebhookFormat>,
    pub events: Option<Vec<WebhookEventType>>,
    pub workflows: Option<Vec<String>>,
    pub labels: Option<Vec<String>>,
    pub authorization: Option<Credential>,
    pub ca_cert: Option<String>,
    pub console_url: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PutWebhook {
    /// An `http://` or `https://` URL.
    pub url: SecretUrl,
    #[serde(default)]
    pub format: WebhookFormat,
    /// The default is `execution.failed`, `execution.approval_requested` and `deployment.health_changed`.
    pub events: Option<Vec<WebhookEventType>>,
    /// Limits the events of executions to these workflows.
    #[serde(default)]
    pub workflows: Vec<String>,
    /// `KEY`, `KEY=VALUE` or `KEY:VALUE`. A deployment must have all given labels.
    #[serde(default)]
    pub labels: Vec<String>,
    /// At least 16 bytes, or `whsec_` and Base64. By default a new webhook gets a random one, and an existing one keeps
    /// its own.
    pub secret: Option<Credential>,
    /// The value of the `Authorization` header.
    pub authorization: Option<Credential>,
    /// The CA certificates (PEM) that verify the receiver. The default is the system's and `uploads.ca_file`.
    pub ca_cert: Option<String>,
    /// The address under which users reach the cluster, for links. The default is that of a node.
    pub console_url: Option<String>,
}

/// Something that a webhook reports.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WebhookEvent {
    #[serde(rename = "type")]
    pub event_type: WebhookEventType,
    pub timestamp: Time,
    pub tenant_name: TenantName,
    pub deployment_id: Option<DeploymentId>,
    pub execution_id: Option<ExecutionId>,
    pub workflow_id: Option<String>,
    pub health: Option<HealthStatus>,
    pub previous_health: Option<HealthStatus>,
    /// The end of an execution's error is omitted after 20,000 characters. A health change has its reason here.
    pub error: Option<String>,
}

impl WebhookEvent {
    /// Describes the event in one line, without its error.
    pub fn summary(&self) -> String {
        let tenant = &self.tenant_name;
        let deployment = self.deployment_id.as_deref().unwrap_or_default();
        let workflow = self.workflow_id.as_deref().unwrap_or_default();
        let result = match self.event_type {
            WebhookEventType::ExecutionSucceeded => "succeeded",
            WebhookEventType::ExecutionFailed => "failed",
            WebhookEventType::ExecutionCancelled => "was cancelled",
            WebhookEventType::ApprovalRequested => "is waiting for approval",
            WebhookEventType::HealthChanged => {
                let name = |health: Option<HealthStatus>| health.map(|health| health.as_str().replace('_', " "));
                let before = name(self.previous_health).unwrap_or_default();
                let after = name(self.health).unwrap_or_default();
                return format!("The health of {deployment} in {tenant} changed from {before} to {after}");
            }
            WebhookEventType::Test => return format!("This is a test of a webhook in {tenant}"),
        };
        format!("The workflow {workflow} of {deployment} in {tenant} {result}")
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WebhookDelivery {
    /// The header `webhook-id`, which is the same for all attempts.
    pub id: String,
    /// The event, without its error.
    pub event: WebhookEvent,
    pub state: DeliveryState,
    pub attempts: i32,
    pub last_attempt_at: Option<Time>,
    /// Why the last attempt failed.
    pub last_error: Option<String>,
}
