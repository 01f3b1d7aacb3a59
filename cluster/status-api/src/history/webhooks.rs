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
use conclave_runtime::Backoff;
use conclave_types::{Credential, WebhookFormat};
use parking_lot::Mutex;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{Head, HistoryEvent, events_after};

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Minimum delay between two checks for new events.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why a webhook's configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error(transparent)]
    Invalid(#[from] InvalidWebhook),
    #[error("failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("secret_file is required, unless the format is slack")]
    NoSecret,
    #[error(transparent)]
    Client(#[from] NetError),
}

/// The reason why an event was not delivered. The message is safe to show in the public status.
#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    /// The history or the webhook's position cannot be decoded.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The receiver responded with an error status.
    #[error(transparent)]
    Rejected(WebhookFailure),
    /// The request got no response. The message omits the cause, which may name the receiver.
    #[error("the request failed; the leader's log has the cause")]
    Request(#[source] WebhookFailure),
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
        if secret.is_none() && config.format != WebhookFormat::Slack {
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
        let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
        let digest = Sha256::digest(self.receiver.url().to_string());
        let position = WEBHOOK_POSITION.of(STANDARD.encode(&digest[..12]));
        loop {
            let state = states.borrow_and_update().clone();
            let delivered = self.deliver_next(&state, &position).await.transpose();
            match delivered {
                Some(Ok(id)) => {
                    status.set(index, None);
                    backoff.reset();
                    if let Err(error) = consensus.propose(position.put(&id)).await {
                        tracing::warn!(%error, "failed to commit a webhook's position; the event will be sent again");
                    }
                }
                Some(Err(failure)) => {
                    status.set(index, Some(failure.to_string()));
                    tokio::time::sleep(backoff.next_delay()).await;
                    continue;
                }
                None => {}
            }
            tokio::time::sleep(MIN_POLL_INTERVAL).await;
            if states.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sends the next event, if there is one, and returns the webhook's new position.
    async fn deliver_next(&self, state: &ClusterState, position: &Setting<u64>) -> Result<Option<u64>, DeliveryError> {
        let Some(last_id) = state.setting(position)? else {
            // A new webhook starts with the next event.
            return Ok(Some(Head::read(state)?.last_id));
        };
        if state.is_held() {
            return Ok(None);
        }
        let next = events_after(state, last_id).next().transpose()?;
        let Some((event, facts)) = next.zip(state.facts()) else {
            return Ok(None);
        };
        self.send(&facts.cluster_id, &event).await?;
        Ok(Some(event.id))
    }

    /// Sends one event.
    async fn send(&self, cluster_id: &str, event: &HistoryEvent) -> Result<(), DeliveryError> {
        let message = WebhookMessage {
            id: format!("{cluster_id}-{}", event.id),
            event: serde_json::json!(Payload { cluster_id, event }),
            text: format!("Cluster {cluster_id}, {}: {}", event.subject, event.text),
            link: None,
        };
        match self.receiver.send(&self.client, &message).await {
            Ok(()) => Ok(()),
            Err(failure @ WebhookFailure::Status(_)) => Err(DeliveryError::Rejected(failure)),
            Err(failure @ WebhookFailure::Request(_)) => {
                tracing::warn!(error = %failure, "failed to send an event to a webhook; retrying");
                Err(DeliveryError::Request(failure))
            }
        }
    }
}

fn read_credential(path: &Path) -> Result<Credential, WebhookError> {
    let text = std::fs::read_to_string(path).map_err(|source| WebhookError::Read {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.trim().into())
}
