//! Sends the history to webhooks, signed as the Standard Webhooks specification describes.
//!
//! The leader delivers the events in order and commits its position after each one. An event is therefore delivered at
//! least once, also across a change of the leader.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::{Setting, SettingError, WEBHOOK_POSITION};
use conclave_consensus::Consensus;
use conclave_net::{HttpsClient, NetError};
use conclave_runtime::{Backoff, clock};
use http::{Request, Uri, header};
use http_body_util::Full;
use ring::hmac;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{Head, HistoryEvent, events_after};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Minimum delay between two checks for new events.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MIN_SECRET_BYTES: usize = 16;

/// The reason why a webhook's configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("url must be an http:// or https:// URL")]
    Url,
    #[error("failed to read the secret in {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{} must contain a secret of at least {MIN_SECRET_BYTES} bytes, as text or as whsec_ and Base64", .0.display())]
    Secret(PathBuf),
    #[error(transparent)]
    Client(#[from] NetError),
}

/// The current delivery failures, by the webhook's position in the configuration. Cheap to clone.
#[derive(Clone, Default)]
pub struct WebhookStatus(Arc<Mutex<BTreeMap<usize, String>>>);

impl WebhookStatus {
    /// Describes the failing webhooks. The status is public, so it omits their URLs, which often contain a token.
    pub fn cause(&self) -> Option<String> {
        let failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let texts: Vec<_> = failures
            .iter()
            .map(|(index, why)| format!("status_api.webhooks[{index}]: {why}"))
            .collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    fn set(&self, index: usize, failure: Option<String>) {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match failure {
            Some(failure) => failures.insert(index, failure),
            None => failures.remove(&index),
        };
    }
}

/// A receiver of events.
pub struct Webhook {
    url: Uri,
    key: hmac::Key,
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
    pub fn load(url: &str, secret_file: &Path, ca_file: Option<&Path>) -> Result<Self, WebhookError> {
        let is_http = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
        let url = url.parse().ok().filter(is_http).ok_or(WebhookError::Url)?;
        let path = secret_file.to_owned();
        let text = std::fs::read_to_string(&path).map_err(|source| WebhookError::Read {
            path: path.clone(),
            source,
        })?;
        Ok(Self {
            url,
            key: parse_secret(text.trim()).ok_or(WebhookError::Secret(path))?,
            client: HttpsClient::for_external(ca_file, true)?,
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
        let (mut states, mut backoff) = (consensus.state(), Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY));
        let digest = Sha256::digest(self.url.to_string());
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
                    status.set(index, Some(failure));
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
    async fn deliver_next(&self, state: &ClusterState, position: &Setting<u64>) -> Result<Option<u64>, String> {
        let undecodable = |error: SettingError| error.to_string();
        let Some(last_id) = state.setting(position).map_err(undecodable)? else {
            // A new webhook starts with the next event.
            return Ok(Some(Head::read(state).map_err(undecodable)?.last_id));
        };
        if state.is_held() {
            return Ok(None);
        }
        let next = events_after(state, last_id).next().transpose().map_err(undecodable)?;
        let Some((event, facts)) = next.zip(state.facts()) else {
            return Ok(None);
        };
        self.send(&facts.cluster_id, &event).await?;
        Ok(Some(event.id))
    }

    /// Sends one event. The error is safe to show in the status.
    async fn send(&self, cluster_id: &str, event: &HistoryEvent) -> Result<(), String> {
        let body = serde_json::to_string(&Payload { cluster_id, event }).map_err(|error| error.to_string())?;
        let (id, timestamp) = (format!("{cluster_id}-{}", event.id), clock::now().as_second());
        let request = Request::post(&self.url)
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-signature", signature(&self.key, &id, timestamp, &body))
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| error.to_string())?;
        match self.client.send(request, REQUEST_TIMEOUT).await {
            Ok(response) if (200..300).contains(&response.status) => Ok(()),
            Ok(response) => Err(format!("the receiver responded with {}", response.status)),
            Err(error) => {
                let error = error
                    .to_string()
                    .replace(&self.url.to_string(), self.url.host().unwrap_or_default());
                tracing::warn!(error, "failed to send an event to a webhook; retrying");
                Err("the request failed; the leader's log has the cause".into())
            }
        }
    }
}

fn parse_secret(text: &str) -> Option<hmac::Key> {
    let secret = match text.strip_prefix("whsec_") {
        Some(encoded) => STANDARD.decode(encoded).ok()?,
        None => text.into(),
    };
    (secret.len() >= MIN_SECRET_BYTES).then(|| hmac::Key::new(hmac::HMAC_SHA256, &secret))
}

fn signature(key: &hmac::Key, id: &str, timestamp: i64, body: &str) -> String {
    let tag = hmac::sign(key, format!("{id}.{timestamp}.{body}").as_bytes());
    format!("v1,{}", STANDARD.encode(tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_a_secret_give_the_same_signature() {
        let sign = |secret| signature(&parse_secret(secret).unwrap(), "id", 1, "{}");
        assert_eq!(sign("0123456789abcdef"), sign("whsec_MDEyMzQ1Njc4OWFiY2RlZg=="));
        assert!(parse_secret("short").is_none() && parse_secret("whsec_this is not Base64 at all").is_none());
    }
}
