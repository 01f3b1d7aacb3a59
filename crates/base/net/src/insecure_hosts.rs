//! Decides which hosts may receive a credential without verified TLS (docs/security/connections.md).
//!
//! The list belongs to the process, so that no client can be created without it. It is empty until it is set.

use std::net::IpAddr;

use conclave_types::mask_url_credentials;
use parking_lot::RwLock;

/// A header counts as a credential if its name contains one of these words.
const CREDENTIAL_HEADERS: [&str; 7] = ["auth", "cookie", "key", "pass", "secret", "sig", "token"];

static INSECURE_HOSTS: RwLock<Vec<String>> = RwLock::new(Vec::new());

/// A refusal to send a credential over a connection that is not encrypted and verified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "refused to send a credential to {host} without verified TLS: use TLS, or have an operator add {host} to the \
     setting insecure_hosts"
)]
pub struct TlsRequired {
    pub host: String,
}

/// Applies the setting `insecure_hosts` to all later connections and requests of this process.
pub fn set_insecure_hosts(hosts: &[String]) {
    *INSECURE_HOSTS.write() = hosts.iter().map(|host| canonical_host(host)).collect();
}

/// Returns the setting `insecure_hosts`, with names in lower case and addresses in their canonical form.
pub fn insecure_hosts() -> Vec<String> {
    INSECURE_HOSTS.read().clone()
}

/// Checks whether a host may receive a credential without verified TLS. Names are not resolved, because whoever can
/// intercept the connection could also forge the DNS response.
///
/// # Errors
/// Fails unless the host is loopback, or the operator has named it.
pub fn check_insecure_host(host: &str) -> Result<(), TlsRequired> {
    let host = canonical_host(host);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    if is_loopback || INSECURE_HOSTS.read().contains(&host) {
        return Ok(());
    }
    Err(TlsRequired { host })
}

/// Checks whether a credential may be sent to a URL.
///
/// # Errors
/// Fails if the URL is not HTTPS, and [`check_insecure_host`] rejects its host.
pub fn check_credential_url(url: &http::Uri) -> Result<(), TlsRequired> {
    if url.scheme() == Some(&http::uri::Scheme::HTTPS) {
        return Ok(());
    }
    check_insecure_host(url.host().unwrap_or_default())
}

/// Returns whether a URL has a user, a password, or a query parameter such as `token`.
pub fn url_has_credentials(url: &str) -> bool {
    mask_url_credentials(url) != url
}

pub(crate) fn request_has_credentials<B>(request: &http::Request<B>) -> bool {
    let is_credential = |name: &http::HeaderName| CREDENTIAL_HEADERS.iter().any(|word| name.as_str().contains(word));
    request.headers().keys().any(is_credential) || url_has_credentials(&request.uri().to_string())
}

fn canonical_host(host: &str) -> String {
    let host = host.trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_named_hosts_are_exempt_from_tls() {
        set_insecure_hosts(&["Named.Test".into(), "2001:DB8:0::1".into()]);
        let loopback = ["localhost", "LOCALHOST", "127.0.0.1", "127.9.9.9", "[::1]"];
        for host in loopback.into_iter().chain(["named.test", "[2001:db8::1]"]) {
            assert_eq!(check_insecure_host(host), Ok(()), "{host}");
        }
        for host in ["", "192.0.2.1", "a.named.test", "localhost.test", "127.0.0.1.test"] {
            assert!(check_insecure_host(host).is_err(), "{host}");
        }
    }

    #[test]
    fn credentials_are_recognized_in_headers_and_urls() {
        for (url, header, expected) in [
            ("http://a.test/package@1.zip?ref=main", "user-agent", false),
            ("http://me:password@a.test/", "user-agent", true),
            ("http://a.test/?X-Amz-Signature=1", "user-agent", true),
            ("http://a.test/", "authorization", true),
            ("http://a.test/", "x-vault-token", true),
            ("http://a.test/", "x-api-key", true),
        ] {
            let request = http::Request::get(url).header(header, "value").body(()).unwrap();
            assert_eq!(request_has_credentials(&request), expected, "{url} {header}");
        }
    }
}
