//! Sends one event to a webhook, signed as the Standard Webhooks specification describes. The webhooks of the cluster
//! and those of tenants both use it.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_runtime::clock;
use conclave_types::{Credential, WebhookFormat};
use http::{HeaderValue, Request, Uri, header};
use http_body_util::Full;
use ring::hmac;
use serde_json::{Value, json};

use crate::{HttpsClient, NetError};

const MIN_SECRET_BYTES: usize = 16;
/// Slack splits a message at 4,000 characters, which would end its code block.
const MAX_CHAT_CHARS: usize = 600;

/// A setting of a webhook that cannot be used. The message omits the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidWebhook {
    #[error("url must be an http:// or https:// URL")]
    Url,
    #[error("the secret must have at least {MIN_SECRET_BYTES} bytes, as text or as whsec_ and Base64")]
    Secret,
    #[error("authorization must be one line that is valid in an HTTP header")]
    Authorization,
}

/// The reason why a receiver has not accepted an event. The message omits the URL's path, which often contains a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WebhookFailure {
    #[error("the receiver responded with {0}")]
    Status(u16),
    #[error("{0}")]
    Request(String),
}

impl WebhookFailure {
    /// Returns whether the receiver rejects this event in particular, so that a retry cannot succeed.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::Status(400 | 413 | 422))
    }
}

/// An event, in the forms that the formats need.
pub struct WebhookMessage {
    /// It is the same for each attempt, so that a receiver can discard duplicates.
    pub id: String,
    /// The body in the format `json`.
    pub event: Value,
    /// The description for a chat. It may contain users' text.
    pub text: String,
    /// A page of the console.
    pub link: Option<String>,
}

/// Where and how to send events.
pub struct WebhookReceiver {
    url: Uri,
    format: WebhookFormat,
    key: Option<hmac::Key>,
    authorization: Option<HeaderValue>,
}

impl WebhookReceiver {
    /// The longest time that one attempt takes.
    pub const TIMEOUT: Duration = Duration::from_secs(10);

    /// # Errors
    /// Fails if a setting is invalid.
    pub fn new(
        url: &str,
        format: WebhookFormat,
        secret: Option<&Credential>,
        authorization: Option<&Credential>,
    ) -> Result<Self, InvalidWebhook> {
        Ok(Self {
            url: Self::parse_url(url)?,
            format,
            key: secret.map(parse_secret).transpose()?,
            authorization: authorization.map(parse_authorization).transpose()?,
        })
    }

    /// # Errors
    /// Fails unless the text is an HTTP URL.
    pub fn parse_url(text: &str) -> Result<Uri, InvalidWebhook> {
        let url: Uri = text.parse().map_err(|_| InvalidWebhook::Url)?;
        let is_http = matches!(url.scheme_str(), Some("http" | "https"));
        let has_host = url.host().is_some_and(|host| !host.is_empty());
        if is_http && has_host {
            Ok(url)
        } else {
            Err(InvalidWebhook::Url)
        }
    }

    pub fn url(&self) -> &Uri {
        &self.url
    }

    /// Makes one attempt. It follows no redirect, and does not read the body of the response.
    ///
    /// # Errors
    /// Fails unless the response has a 2xx status.
    pub async fn send(&self, client: &HttpsClient, message: &WebhookMessage) -> Result<(), WebhookFailure> {
        let request = self.request(message, clock::now().as_second());
        let request = request.map_err(|error| WebhookFailure::Request(error.to_string()))?;
        let response = client.send_streaming(request, Self::TIMEOUT).await;
        let status = response.map_err(|error| self.describe(&error))?.status();
        if status.is_success() {
            Ok(())
        } else {
            Err(WebhookFailure::Status(status.as_u16()))
        }
    }

    fn describe(&self, error: &NetError) -> WebhookFailure {
        let host = self.url.host().unwrap_or_default();
        WebhookFailure::Request(error.to_string().replace(&self.url.to_string(), host))
    }

    fn request(&self, message: &WebhookMessage, timestamp: i64) -> http::Result<Request<Full<Bytes>>> {
        let body = match self.format {
            WebhookFormat::Json => message.event.to_string(),
            WebhookFormat::Slack => chat_message(message).to_string(),
        };
        let mut request = Request::post(&self.url)
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-id", &message.id)
            .header("webhook-timestamp", timestamp);
        if let Some(key) = &self.key {
            let tag = hmac::sign(key, format!("{}.{timestamp}.{body}", message.id).as_bytes());
            request = request.header("webhook-signature", format!("v1,{}", STANDARD.encode(tag)));
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        request.body(Full::new(Bytes::from(body)))
    }
}

fn parse_secret(secret: &Credential) -> Result<hmac::Key, InvalidWebhook> {
    let bytes = match secret.expose().strip_prefix("whsec_") {
        Some(encoded) => STANDARD.decode(encoded).map_err(|_| InvalidWebhook::Secret)?,
        None => secret.expose().into(),
    };
    if bytes.len() < MIN_SECRET_BYTES {
        return Err(InvalidWebhook::Secret);
    }
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

fn parse_authorization(value: &Credential) -> Result<HeaderValue, InvalidWebhook> {
    let mut header = HeaderValue::from_str(value.expose()).map_err(|_| InvalidWebhook::Authorization)?;
    header.set_sensitive(true);
    Ok(header)
}

/// Returns a message whose text is a code block, in which chats interpret no formatting and no mention.
fn chat_message(message: &WebhookMessage) -> Value {
    let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let shortened: String = message.text.chars().take(MAX_CHAT_CHARS).collect();
    let mut text = format!("```\n{}\n```", escape(&shortened.replace('`', "'")));
    if let Some(link) = &message.link {
        text += &format!("\n<{}|Open in the console>", escape(link).replace('|', "%7C"));
    }
    json!({"text": text, "unfurl_links": false, "unfurl_media": false})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(text: &str) -> WebhookMessage {
        WebhookMessage {
            id: "id".into(),
            event: json!({}),
            text: text.into(),
            link: Some("https://a.test/b".into()),
        }
    }

    fn receiver(secret: &str) -> Result<WebhookReceiver, InvalidWebhook> {
        WebhookReceiver::new("https://a.test/", WebhookFormat::Json, Some(&secret.into()), None)
    }

    #[test]
    fn both_forms_of_a_secret_give_the_same_signature() {
        let sign =
            |secret| receiver(secret).unwrap().request(&message(""), 1).unwrap().headers()["webhook-signature"].clone();
        assert_eq!(sign("0123456789abcdef"), sign("whsec_MDEyMzQ1Njc4OWFiY2RlZg=="));
        assert!(receiver("short").is_err() && receiver("whsec_this is not Base64 at all").is_err());
    }

    #[test]
    fn the_text_of_users_cannot_format_a_chat_message_or_mention_anyone() {
        let sent = chat_message(&message("``` <!channel> <https://b.test|x> &"));
        let expected = "```\n''' &lt;!channel&gt; &lt;https://b.test|x&gt; &amp;\n```\n\
                        <https://a.test/b|Open in the console>";
        assert_eq!(sent["text"], expected);
    }

    #[test]
    fn an_authorization_cannot_add_a_header() {
        let created = WebhookReceiver::new("http://a.test", WebhookFormat::Slack, None, Some(&"a\r\nb: c".into()));
        assert_eq!(created.err(), Some(InvalidWebhook::Authorization));
    }
}
