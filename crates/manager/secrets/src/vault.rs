//! A client for HashiCorp Vault's key-value engine, version 2.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_net::{BufferedResponse, HttpsClient};
use conclave_types::Credential;
use http::{Method, Request, Uri, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::ProviderError;
use crate::provider_http::{NO_ENGINE, encode_path, parse_response, send};

const LOOKUP_PATH: &str = "v1/auth/token/lookup-self";
/// Any token that has a right below the mount may read this.
const MOUNT_PATH: &str = "v1/sys/internal/ui/mounts/secret";
/// Vault's default policy lets a token read its own rules here.
const RULES_PATH: &str = "v1/sys/internal/ui/resultant-acl";
/// The secret that the connection test reads below the provider's path.
const PROBE_SECRET: &str = "conclave-connection-test";

/// The connection settings of a Vault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vault {
    /// `https://host:port`.
    pub(crate) url: String,
    pub(crate) token: Credential,
    /// The secret's path, or a prefix for the paths of the secrets.
    pub(crate) path: Option<String>,
    pub(crate) namespace: Option<String>,
    /// The CA certificates (PEM), if the system does not trust Vault's CA.
    pub(crate) certificate: Option<String>,
}

#[derive(Deserialize)]
struct Envelope<T> {
    data: T,
}

#[derive(Deserialize)]
struct TokenStatus {
    /// Absent for a token that never expires.
    #[serde(default)]
    renewable: bool,
}

#[derive(Deserialize)]
struct Renewal {
    auth: Lease,
}

#[derive(Deserialize)]
struct Lease {
    lease_duration: u64,
}

#[derive(Deserialize)]
struct Mount {
    #[serde(rename = "type")]
    _engine: String,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenRules {
    exact_paths: BTreeMap<String, PathRule>,
    glob_paths: BTreeMap<String, PathRule>,
}

#[derive(Deserialize)]
struct PathRule {
    capabilities: Vec<String>,
}

impl Vault {
    /// Appends a secret's path to the provider's path.
    pub(crate) fn full_path(&self, path: Option<&str>) -> String {
        let parts: Vec<&str> = self.path.as_deref().into_iter().chain(path).collect();
        parts.join("/")
    }

    /// Returns the value of `key` in the secret at `path`, which is relative to the provider's path.
    pub(crate) async fn read(&self, path: Option<&str>, key: &str) -> Result<Option<Value>, ProviderError> {
        let path = self.full_path(path);
        if path.is_empty() {
            let reason = "neither the provider nor the secret names a path";
            return Err(ProviderError::InvalidSettings(reason.into()));
        }
        let response = self.request(Method::GET, &data_path(&path)?).await?;
        let mut secret: Envelope<Envelope<Map<String, Value>>> = parse_response(&self.url, &response)?;
        Ok(secret.data.data.remove(key))
    }

    /// Checks the version of the engine, and that the token may read the provider's path or a path below it.
    pub(crate) async fn check(&self) -> Result<(), ProviderError> {
        if let Some(mount) = self.read_optional::<Mount>(MOUNT_PATH).await? {
            let version = mount.options.unwrap_or_default().remove("version");
            if version.as_deref() != Some("2") {
                let reason = "the engine at secret/ is not version 2 of the key-value engine; run `vault kv \
                              enable-versioning secret/`";
                return Err(ProviderError::InvalidSettings(reason.into()));
            }
        }
        if let Some(path) = &self.path {
            let response = self.request(Method::GET, &data_path(path)?).await?;
            match parse_response::<Value>(&self.url, &response) {
                // Vault responds with 404 to a token that may read a path that is only a prefix of secrets.
                Err(ProviderError::HttpStatus {
                    status: 404, reason, ..
                }) if reason != NO_ENGINE => {}
                Err(denied @ ProviderError::HttpStatus { status: 403, .. }) => {
                    return if self.may_read_below(path).await? {
                        Ok(())
                    } else {
                        Err(denied)
                    };
                }
                result => return result.map(drop),
            }
        }
        self.ping().await
    }

    async fn may_read_below(&self, path: &str) -> Result<bool, ProviderError> {
        let probe = data_path(&self.full_path(Some(PROBE_SECRET)))?;
        if self.request(Method::GET, &probe).await?.status == 404 {
            return Ok(true);
        }
        // The policy may name single secrets.
        let rules: TokenRules = self.read_optional(RULES_PATH).await?.unwrap_or_default();
        let prefix = format!("secret/data/{}/", path.trim_matches('/'));
        let mut rules = rules.exact_paths.iter().chain(&rules.glob_paths);
        Ok(rules.any(|(path, rule)| path.starts_with(&prefix) && rule.capabilities.iter().any(|name| name == "read")))
    }

    /// Reads an internal endpoint of Vault, which a policy may deny and another version may lack or change.
    async fn read_optional<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ProviderError> {
        let response = self.request(Method::GET, path).await?;
        match parse_response::<Envelope<T>>(&self.url, &response) {
            Ok(envelope) => Ok(Some(envelope.data)),
            Err(error) if error.is_temporary() => Err(error),
            Err(_) => Ok(None),
        }
    }

    pub(crate) async fn ping(&self) -> Result<(), ProviderError> {
        self.token_status().await.map(drop)
    }

    /// Extends the life of the token. Returns its new TTL, or `None` if it is not renewable.
    pub(crate) async fn renew_token(&self) -> Result<Option<Duration>, ProviderError> {
        if !self.token_status().await?.renewable {
            return Ok(None);
        }
        let response = self.request(Method::POST, "v1/auth/token/renew-self").await?;
        let renewal: Renewal = parse_response(&self.url, &response)?;
        Ok(Some(Duration::from_secs(renewal.auth.lease_duration)))
    }

    async fn token_status(&self) -> Result<TokenStatus, ProviderError> {
        let response = self.request(Method::GET, LOOKUP_PATH).await?;
        parse_response::<Envelope<TokenStatus>>(&self.url, &response).map(|status| status.data)
    }

    /// Creates the client for a request and its redirect.
    fn client(&self) -> Result<HttpsClient, ProviderError> {
        let certificate = self.certificate.as_ref().map(String::as_bytes);
        let client = HttpsClient::for_external_pem(certificate, self.allows_http());
        client.map_err(ProviderError::InvalidCertificate)
    }

    fn allows_http(&self) -> bool {
        self.url.starts_with("http://")
    }

    /// A redirect must not send the token without TLS if the configured URL has TLS.
    fn check_redirect(&self, location: &str) -> Result<(), ProviderError> {
        let target = location.parse::<Uri>().map_err(http::Error::from)?;
        match target.scheme_str() {
            Some("https") => Ok(()),
            Some("http") if self.allows_http() => Ok(()),
            _ => Err(ProviderError::InsecureRedirect { url: self.url.clone() }),
        }
    }

    /// Sends a request, and follows the one redirect with which a standby server names the active one.
    async fn request(&self, method: Method, path: &str) -> Result<BufferedResponse, ProviderError> {
        let client = self.client()?;
        let request = |url: &str| {
            let request = Request::builder()
                .method(&method)
                .uri(url)
                .header("x-vault-token", self.token.expose());
            let namespace = self.namespace.iter();
            namespace.fold(request, |request, name| request.header("x-vault-namespace", name))
        };
        let response = send(&client, request(&format!("{}/{path}", self.url))).await?;
        let location = response.headers.get(header::LOCATION).and_then(|url| url.to_str().ok());
        match location {
            Some(url) if response.status == 307 => {
                self.check_redirect(url)?;
                send(&client, request(url)).await
            }
            _ => Ok(response),
        }
    }
}

fn data_path(path: &str) -> Result<String, ProviderError> {
    Ok(format!("v1/secret/data/{}", encode_path(path)?))
}

#[cfg(test)]
mod tests {
    use conclave_net::CertificateAuthority;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn client_of_an_https_vault_rejects_an_http_redirect_target() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let authority = CertificateAuthority::create("vault").unwrap();
        let vault = Vault {
            url: format!("https://{address}"),
            token: "token".into(),
            path: None,
            namespace: None,
            certificate: Some(authority.certificate_pem().into()),
        };
        vault.check_redirect("https://active.example/v1").unwrap();
        let refusal = vault.check_redirect("http://active.example/v1").unwrap_err();
        assert!(!refusal.is_temporary(), "{refusal}");

        let client = vault.client().unwrap();
        let redirected = Request::get(format!("http://{address}/{LOOKUP_PATH}"));
        let Err(error) = send(&client, redirected).await else {
            panic!("the client sent a request without TLS");
        };
        assert!(error.to_string().contains("unsupported scheme http"), "{error}");
    }
}
