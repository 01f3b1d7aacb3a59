//! Files at addresses that users name, on servers that are not the cluster's.

use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_net::{HttpsClient, Reach};
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// Until a server answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Code hosts lead from a branch's address to the file's.
const REDIRECTS_MAX: usize = 5;

/// How much is taken.
#[derive(Debug, Clone, Copy)]
pub struct DownloadLimits {
    /// The largest file.
    pub bytes: u64,
    /// For all of it.
    pub time: Duration,
}

/// Why there is no file.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// It is no address of http or https.
    #[error("{0} is not an http or https URL")]
    Address(String),
    /// The server has an answer, which is not the file.
    #[error("{at} responded with {status}")]
    Refused {
        /// Where.
        at: String,
        /// Its answer.
        status: StatusCode,
    },
    /// Servers lead on and on.
    #[error("too many redirects (limit: {REDIRECTS_MAX})")]
    Redirects,
    /// It is too large.
    #[error("it is larger than {0} bytes")]
    Large(u64),
    /// It comes too slowly.
    #[error("the download timed out after {} s", .0.as_secs())]
    Slow(Duration),
    /// The server cannot be reached, or is not who it should be, or breaks off.
    #[error("{0}")]
    Broken(String),
    /// It cannot be kept.
    #[error("failed to store the download: {0}")]
    Disk(std::io::Error),
}

/// Writes what is at an address into `sink`. The server is verified by the authorities in the file `certificates` (PEM), else by those that
/// the system trusts.
///
/// # Errors
/// When there is no whole file; `sink` may have a part of it then.
pub async fn download(
    url: &str,
    certificates: Option<&Path>,
    limits: DownloadLimits,
    reach: Reach,
    sink: &mut (impl AsyncWrite + Unpin),
) -> Result<(), DownloadError> {
    let client = HttpsClient::within(reach, certificates, true).map_err(broken)?;
    let downloading = async {
        let body = follow(&client, url).await?;
        save(body, limits.bytes, sink).await
    };
    match tokio::time::timeout(limits.time, downloading).await {
        Ok(done) => done,
        Err(_) => Err(DownloadError::Slow(limits.time)),
    }
}

fn broken(error: impl std::fmt::Display) -> DownloadError {
    DownloadError::Broken(error.to_string())
}

async fn follow(client: &HttpsClient, url: &str) -> Result<Incoming, DownloadError> {
    let mut target = url.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let (at, credentials) = without_credentials(&target)?;
        let mut request = Request::get(&at).header(header::USER_AGENT, "conclave");
        if let Some(credentials) = credentials {
            request = request.header(header::AUTHORIZATION, credentials);
        }
        let request = request.body(Full::<Bytes>::default()).map_err(broken)?;
        let answer = client.open(request, ANSWER_TIMEOUT).await.map_err(broken)?;
        let location = answer.headers().get(header::LOCATION);
        match (answer.status(), location.and_then(|location| location.to_str().ok())) {
            (StatusCode::OK, _) => return Ok(answer.into_body()),
            (status, Some(location)) if status.is_redirection() => target = absolute(&target, location),
            (status, _) => return Err(DownloadError::Refused { at, status }),
        }
    }
    Err(DownloadError::Redirects)
}

async fn save(mut body: Incoming, bytes_max: u64, sink: &mut (impl AsyncWrite + Unpin)) -> Result<(), DownloadError> {
    let mut received: u64 = 0;
    while let Some(frame) = body.frame().await {
        let Ok(piece) = frame.map_err(broken)?.into_data() else {
            continue;
        };
        received += piece.len() as u64;
        if received > bytes_max {
            return Err(DownloadError::Large(bytes_max));
        }
        sink.write_all(&piece).await.map_err(DownloadError::Disk)?;
    }
    sink.flush().await.map_err(DownloadError::Disk)
}

/// `http://user:password@host/` as the address alone, and what the user says of himself.
fn without_credentials(url: &str) -> Result<(String, Option<String>), DownloadError> {
    // Whatever it is, a password in it is not for messages.
    let wrong = || DownloadError::Address(url.rsplit('@').next().unwrap_or_default().to_owned());
    let uri: Uri = url.parse().map_err(|_| wrong())?;
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err(wrong());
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

/// Where a redirect leads: a whole address, or a path on the same server.
fn absolute(from: &str, location: &str) -> String {
    if location.contains("://") {
        return location.to_owned();
    }
    let authority = from.find("://").map_or(0, |scheme| scheme + 3);
    if let Some(host) = location.strip_prefix("//") {
        return format!("{}{host}", &from[..authority]);
    }
    let end = from[authority..]
        .find(['/', '?'])
        .map_or(from.len(), |path| authority + path);
    if location.starts_with('/') {
        return format!("{}{location}", &from[..end]);
    }
    let folder = from.rfind('/').filter(|slash| *slash >= end).unwrap_or(end);
    format!("{}/{location}", &from[..folder])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_are_followed_as_they_are_written() {
        let from = "https://host:1/a/b.zip";
        assert_eq!(absolute(from, "http://other/x"), "http://other/x");
        assert_eq!(absolute(from, "//other/x"), "https://other/x");
        assert_eq!(absolute(from, "/x"), "https://host:1/x");
        assert_eq!(absolute(from, "x"), "https://host:1/a/x");
        assert_eq!(absolute("http://host", "x"), "http://host/x");
    }

    #[test]
    fn credentials_travel_in_a_header_alone() {
        let (at, credentials) = without_credentials("https://me:p%40ss@host:1/a?b=c").unwrap();
        assert_eq!(at, "https://host:1/a?b=c");
        assert_eq!(credentials.as_deref(), Some("Basic bWU6cEBzcw=="));
        assert_eq!(
            without_credentials("http://host").unwrap(),
            ("http://host/".into(), None)
        );
        for wrong in ["ftp://me:secret@host/x", "host/x", "http://", "http://me:secret@ho st/"] {
            let error = without_credentials(wrong).unwrap_err().to_string();
            assert!(
                error.contains("not an http or https URL") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
