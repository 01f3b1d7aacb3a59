//! Downloads files from user-supplied URLs on servers outside the cluster.

use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::{EgressFilter, HttpsClient};

/// Timeout for receiving the response headers.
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
    InvalidUrl(String),
    /// The server responded with a status other than 200 or a redirect.
    #[error("{url} responded with {status}")]
    HttpStatus { url: String, status: StatusCode },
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

/// Downloads a URL into `sink`. The server is verified with the CAs in the PEM file `certificates`, or else with the
/// system's trusted CAs.
///
/// # Errors
/// Fails if the complete file cannot be downloaded. `sink` may then contain part of it.
pub async fn download(
    url: &str,
    certificates: Option<&Path>,
    limits: DownloadLimits,
    egress_filter: EgressFilter,
    sink: &mut (impl AsyncWrite + Unpin),
) -> Result<(), DownloadError> {
    let client = HttpsClient::with_egress_filter(egress_filter, certificates, true).map_err(connection_error)?;
    let downloading = async {
        let body = get_following_redirects(&client, url).await?;
        save(body, limits.max_bytes, sink).await
    };
    match tokio::time::timeout(limits.timeout, downloading).await {
        Ok(done) => done,
        Err(_) => Err(DownloadError::Timeout(limits.timeout)),
    }
}

fn connection_error(error: impl std::fmt::Display) -> DownloadError {
    DownloadError::Connection(error.to_string())
}

async fn get_following_redirects(client: &HttpsClient, url: &str) -> Result<Incoming, DownloadError> {
    let mut target = url.to_owned();
    for _ in 0..=MAX_REDIRECTS {
        let (request_url, credentials) = split_credentials(&target)?;
        let mut request = Request::get(&request_url).header(header::USER_AGENT, "conclave");
        if let Some(credentials) = credentials {
            request = request.header(header::AUTHORIZATION, credentials);
        }
        let request = request.body(Full::<Bytes>::default()).map_err(connection_error)?;
        let response = client
            .send_streaming(request, RESPONSE_TIMEOUT)
            .await
            .map_err(connection_error)?;
        let location = response.headers().get(header::LOCATION);
        match (response.status(), location.and_then(|location| location.to_str().ok())) {
            (StatusCode::OK, _) => return Ok(response.into_body()),
            (status, Some(location)) if status.is_redirection() => {
                target =
                    resolve_url(&target, location).ok_or_else(|| DownloadError::InvalidUrl(location.to_owned()))?;
            }
            (status, _) => {
                return Err(DownloadError::HttpStatus {
                    url: request_url,
                    status,
                });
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
    // The URL may contain a password even if it is invalid, and the password must not appear in messages.
    let invalid = || DownloadError::InvalidUrl(url.rsplit('@').next().unwrap_or_default().to_owned());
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
/// Returns `None` if either is invalid.
pub fn resolve_url(base: &str, reference: &str) -> Option<String> {
    let resolved = url::Url::parse(base).ok()?.join(reference).ok()?;
    Some(resolved.into())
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
            assert_eq!(resolve_url(from, location).as_deref(), Some(expected));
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
