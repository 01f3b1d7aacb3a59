//! Sends the history to the webhooks of the cluster.
//!
//! The leader delivers the events in order and commits its position after each one. An event is therefore delivered at
//! least once, also across a change of the leader.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::{Setting, SettingError, WEBHOOK_POSITION};
use conclave_config::WebhookSection;
use conclave_consensus::Consensus;
use conclave_net::{HttpsClient, InvalidWebhook, NetError, WebhookFailure, WebhookMessage, WebhookReceiver};
use conclave_runtime::clock;
use conclave_types::{Credential, WebhookFormat};
use jiff::SignedDuration;
use parking_lot::Mutex;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{Head, HistoryEvent, events_after};

/// An older event is not retried, as for tenants' webhooks.
const MAX_EVENT_AGE: SignedDuration = SignedDuration::from_hours(3 * 24);
/// The number of consecutive rejected events that the status reports. The start and the end of the cause are events
/// themselves, so a lower number could make the cause recur forever.
const REPORTED_REJECTIONS: u32 = 3;
/// The delay after the history or the webhook's position could not be decoded.
const DECODE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Minimum delay between two checks for new events.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why a webhook's configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error(transparent)]
    Invalid(#[from] InvalidWebhook),
    #[error("failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("secret_file is required, unless the format is slack or teams")]
    NoSecret,
    #[error(transparent)]
    Client(#[from] NetError),
}

/// The outcome of one step through the history.
enum Step {
    Idle,
    /// The webhook has reached this position.
    Advanced(u64),
    Failed {
        event_id: u64,
        is_expired: bool,
        failure: WebhookFailure,
    },
}

/// Describes a failure for the public status. It omits the details, which may name the receiver.
fn public_description(failure: &WebhookFailure) -> String {
    let summary = match failure {
        WebhookFailure::Status(response) => format!("the receiver responded with {}", response.status.as_u16()),
        WebhookFailure::Request(_) => "the request failed".to_owned(),
    };
    format!("{summary}; the leader's log has the cause")
}

/// The current delivery failures, by the webhook's position in the configuration. Cheap to clone.
#[derive(Clone, Default)]
pub struct WebhookStatus(Arc<Mutex<BTreeMap<usize, String>>>);

impl WebhookStatus {
    /// Describes the failing webhooks. The status is public, so it omits their URLs, which often contain a token.
    pub fn cause(&self) -> Option<String> {
        let failures = self.0.lock();
        let texts: Vec<_> = failures
            .iter()
            .map(|(index, why)| format!("status_api.webhooks[{index}]: {why}"))
            .collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    fn set(&self, index: usize, failure: Option<String>) {
        let mut failures = self.0.lock();
        match failure {
            Some(failure) => failures.insert(index, failure),
            None => failures.remove(&index),
        };
    }
}

/// A receiver of events.
pub struct Webhook {
    receiver: WebhookReceiver,
    client: HttpsClient,
}

#[derive(Serialize)]
struct Payload<'a> {
    cluster_id: &'a str,
    #[serde(flatten)]
    event: &'a HistoryEvent,
}

impl Webhook {
    /// Reads the secret and the CA certificates. Without `ca_file`, the system's CAs are trusted.
    ///
    /// # Errors
    /// Fails if the URL or one of the files is invalid.
    pub fn load(config: &WebhookSection) -> Result<Self, WebhookError> {
        let secret = config.secret_file.as_deref().map(read_credential).transpose()?;
        if secret.is_none() && config.format == WebhookFormat::Json {
            return Err(WebhookError::NoSecret);
        }
        let authorization = config.authorization_file.as_deref().map(read_credential).transpose()?;
        Ok(Self {
            receiver: WebhookReceiver::new(&config.url, config.format, secret.as_ref(), authorization.as_ref())?,
            client: HttpsClient::for_external(config.ca_file.as_deref(), true)?,
        })
    }

    /// Delivers events whenever this node is the leader. Returns when Raft has stopped.
    pub(crate) async fn deliver_while_leader(self, index: usize, consensus: Consensus, status: WebhookStatus) {
        let mut leadership = consensus.leadership();
        while leadership.wait_for(|view| view.is_leader).await.map(drop).is_ok() {
            let deposed = async { leadership.wait_for(|view| !view.is_leader).await.map(drop) };
            tokio::select! {
                () = self.deliver(index, &consensus, &status) => return,
                _deposed_or_stopped = deposed => status.set(index, None),
            }
        }
    }

    async fn deliver(&self, index: usize, consensus: &Consensus, status: &WebhookStatus) {
        let mut states = consensus.state();
        let mut failed_attempts = 0;
        let digest = Sha256::digest(self.receiver.url().to_string());
        let position = WEBHOOK_POSITION.of(STANDARD.encode(&digest[..12]));
        loop {
            let state = states.borrow_and_update().clone();
            let new_position = match self.deliver_next(&state, &position).await {
                Ok(Step::Idle) => None,
                Ok(Step::Advanced(id)) => {
                    status.set(index, None);
                    failed_attempts = 0;
                    Some(id)
                }
                Ok(Step::Failed {
                    event_id,
                    is_expired,
                    failure,
                }) => {
                    failed_attempts += 1;
                    let delay = failure.retry_delay(failed_attempts);
                    let is_reported = delay.is_some() || failed_attempts >= REPORTED_REJECTIONS;
                    status.set(index, is_reported.then(|| public_description(&failure)));
                    let is_retried = delay.is_some() && !is_expired;
                    let next_step = if is_retried { "retrying" } else { "skipping the event" };
                    tracing::warn!(index, event_id, %failure, "failed to send an event to a webhook; {next_step}");
                    tokio::time::sleep(delay.unwrap_or_default()).await;
                    if is_retried {
                        continue;
                    }
                    Some(event_id)
                }
                Err(error) => {
                    status.set(index, Some(error.to_string()));
                    tokio::time::sleep(DECODE_RETRY_DELAY).await;
                    continue;
                }
            };
            if let Some(id) = new_position
                && let Err(error) = consensus.propose(position.put(&id)).await
            {
                tracing::warn!(%error, "failed to commit a webhook's position; the event will be sent again");
            }
            tokio::time::sleep(MIN_POLL_INTERVAL).await;
            if states.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sends the next event, if there is one.
    async fn deliver_next(&self, state: &ClusterState, position: &Setting<u64>) -> Result<Step, SettingError> {
        let Some(last_id) = state.setting(position)? else {
            // A new webhook starts with the next event.
            return Ok(Step::Advanced(Head::read(state)?.last_id));
        };
        if !state.acts_as_production() {
            return Ok(Step::Idle);
        }
        let next = events_after(state, last_id, Some(conclave_status::Administrator))
            .next()
            .transpose()?;
        let Some((event, facts)) = next.zip(state.facts()) else {
            return Ok(Step::Idle);
        };
        Ok(match self.send(&facts.cluster_id, &event).await {
            Ok(()) => Step::Advanced(event.id),
            Err(failure) => Step::Failed {
                event_id: event.id,
                is_expired: clock::now().duration_since(event.at) > MAX_EVENT_AGE,
                failure,
            },
        })
    }

    /// Sends one event.
    async fn send(&self, cluster_id: &str, event: &HistoryEvent) -> Result<(), WebhookFailure> {
        let message = WebhookMessage {
            id: format!("{cluster_id}-{}", event.id),
            event: serde_json::json!(Payload { cluster_id, event }),
            text: format!("Cluster {cluster_id}, {}: {}", event.subject, event.text),
            link: None,
        };
        self.receiver.send(&self.client, &message).await
    }
}

fn read_credential(path: &Path) -> Result<Credential, WebhookError> {
    let text = std::fs::read_to_string(path).map_err(|source| WebhookError::Read {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.trim().into())
}
