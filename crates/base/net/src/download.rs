//! Downloads files from user-supplied URLs on servers outside the cluster.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_types::SecretUrl;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::{HttpFailure, HttpsClient, NetError, TlsRequired};

/// Timeout for receiving the response headers, including retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of redirects. Code hosting sites redirect from a branch URL to the file's URL.
const MAX_REDIRECTS: usize = 5;

/// Size and time limits for a download.
#[derive(Debug, Clone, Copy)]
pub struct DownloadLimits {
    /// Maximum file size.
    pub max_bytes: u64,
    /// Timeout for the entire download.
    pub timeout: Duration,
}

/// An error from downloading a file.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The URL is not a valid HTTP or HTTPS URL.
    #[error("{0} is not an http or https URL")]
    InvalidUrl(SecretUrl),
    #[error(transparent)]
    TlsRequired(TlsRequired),
    /// The server responded with a status other than 200 or a redirect.
    #[error("{url} responded with {failure}")]
    HttpStatus { url: SecretUrl, failure: HttpFailure },
    #[error("too many redirects (limit: {MAX_REDIRECTS})")]
    TooManyRedirects,
    /// The file exceeds the size limit.
    #[error("it is larger than {0} bytes")]
    TooLarge(u64),
    #[error("the download timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    /// The connection failed, the certificate was not trusted, or the transfer was interrupted.
    #[error("{0}")]
    Connection(String),
    /// The file could not be written.
    #[error("failed to store the download: {0}")]
    Disk(std::io::Error),
}

/// Downloads a URL into `sink`, and returns the URL that the redirects led to.
///
/// # Errors
/// Fails if the complete file cannot be downloaded. `sink` may then contain part of it.
pub async fn download(
    client: &HttpsClient,
    url: &SecretUrl,
    limits: DownloadLimits,
    sink: &mut (impl AsyncWrite + Unpin),
) -> Result<SecretUrl, DownloadError> {
    let downloading = async {
        let (final_url, body) = Box::pin(get_following_redirects(client, url)).await?;
        save(body, limits.max_bytes, sink).await?;
        Ok(final_url)
    };
    match tokio::time::timeout(limits.timeout, downloading).await {
        Ok(done) => done,
        Err(_) => Err(DownloadError::Timeout(limits.timeout)),
    }
}

fn connection_error(error: impl std::fmt::Display) -> DownloadError {
    DownloadError::Connection(error.to_string())
}

async fn get_following_redirects(
    client: &HttpsClient,
    url: &SecretUrl,
) -> Result<(SecretUrl, Incoming), DownloadError> {
    let mut target = url.clone();
    for _ in 0..=MAX_REDIRECTS {
        let (request_url, credentials) = split_credentials(target.expose())?;
        let mut request = Request::get(&request_url);
        if let Some(credentials) = &credentials {
            request = request.header(header::AUTHORIZATION, credentials);
        }
        let request = request.body(Full::<Bytes>::default()).map_err(connection_error)?;
        let response = match client.send_with_retries(request, RESPONSE_TIMEOUT).await {
            Ok(response) => response,
            Err(NetError::TlsRequired(refusal)) => return Err(DownloadError::TlsRequired(refusal)),
            Err(error) => return Err(connection_error(error)),
        };
        let location = response.headers().get(header::LOCATION);
        match (response.status(), location.and_then(|location| location.to_str().ok())) {
            (StatusCode::OK, _) => return Ok((target, response.into_body())),
            (status, Some(location)) if status.is_redirection() => {
                target = resolve_url(&target, location).ok_or_else(|| DownloadError::InvalidUrl(location.into()))?;
            }
            _ => {
                let mut secrets = [url.hidden_parts(), target.hidden_parts()].concat();
                secrets.extend(credentials.as_deref());
                let failure = HttpFailure::read(response, &secrets).await;
                return Err(DownloadError::HttpStatus { url: target, failure });
            }
        }
    }
    Err(DownloadError::TooManyRedirects)
}

async fn save(mut body: Incoming, max_bytes: u64, sink: &mut (impl AsyncWrite + Unpin)) -> Result<(), DownloadError> {
    let mut received: u64 = 0;
    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame.map_err(connection_error)?.into_data() else {
            continue;
        };
        received += chunk.len() as u64;
        if received > max_bytes {
            return Err(DownloadError::TooLarge(max_bytes));
        }
        sink.write_all(&chunk).await.map_err(DownloadError::Disk)?;
    }
    sink.flush().await.map_err(DownloadError::Disk)
}

/// Splits `http://user:password@host/` into the URL without credentials and the value of an `Authorization` header.
fn split_credentials(url: &str) -> Result<(String, Option<String>), DownloadError> {
    let invalid = || DownloadError::InvalidUrl(url.into());
    let uri: Uri = url.parse().map_err(|_| invalid())?;
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err(invalid());
    };
    let (user, host) = match authority.as_str().rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, authority.as_str()),
    };
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let credentials = user.map(|user| {
        let plain: Vec<u8> = percent_encoding::percent_decode_str(user).collect();
        format!("Basic {}", STANDARD.encode(plain))
    });
    Ok((format!("{scheme}://{host}{path}"), credentials))
}

/// Resolves a reference, such as the `Location` of a redirect, against the URL of the document that contains it.
/// The result keeps that URL's user and password if it names the same server. Returns `None` if either is invalid.
pub fn resolve_url(base: &SecretUrl, reference: &str) -> Option<SecretUrl> {
    let base = url::Url::parse(base.expose()).ok()?;
    let mut resolved = base.join(reference).ok()?;
    let has_default_ports = base.port().is_none() && resolved.port().is_none();
    let is_upgrade_to_tls = resolved.scheme() == "https" && resolved.host() == base.host() && has_default_ports;
    let is_same_server = resolved.origin() == base.origin() || is_upgrade_to_tls;
    if is_same_server && !resolved.authority().contains('@') {
        resolved.set_username(base.username()).ok()?;
        resolved.set_password(base.password()).ok()?;
    }
    Some(resolved.as_str().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_absolute_and_relative_redirects() {
        let from = "https://host:1/a/b.zip?mirror=eu/west";
        for (location, expected) in [
            ("http://other/x", "http://other/x"),
            ("//other/x", "https://other/x"),
            ("/x", "https://host:1/x"),
            ("x", "https://host:1/a/x"),
            ("/get?from=https://other/x", "https://host:1/get?from=https://other/x"),
        ] {
            assert_eq!(resolve_url(&from.into(), location).unwrap().expose(), expected);
        }
    }

    #[test]
    fn credentials_follow_a_redirect_only_to_the_same_server() {
        for (scheme, location, keeps_credentials) in [
            ("https", "https://host:443/b", true),
            ("http", "https://host/b", true),
            ("https", "http://host/b", false),
            ("https", "https://host:8443/b", false),
            ("https", "//other/b", false),
            ("https", "https://you@host/b", false),
        ] {
            let from = SecretUrl::from(format!("{scheme}://me:p%40ss@host/a"));
            let resolved = resolve_url(&from, location).unwrap();
            assert_eq!(
                resolved.expose().contains("me:p%40ss@"),
                keeps_credentials,
                "{location}"
            );
        }
    }

    #[test]
    fn credentials_move_from_url_to_header() {
        let (url, credentials) = split_credentials("https://me:p%40ss@host:1/a?b=c").unwrap();
        assert_eq!(url, "https://host:1/a?b=c");
        assert_eq!(credentials.as_deref(), Some("Basic bWU6cEBzcw=="));
        assert_eq!(split_credentials("http://host").unwrap(), ("http://host/".into(), None));
        for invalid in ["ftp://me:secret@host/x", "host/x", "http://", "http://me:secret@ho st/"] {
            let error = split_credentials(invalid).unwrap_err().to_string();
            assert!(
                error.contains("not an http or https URL") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
