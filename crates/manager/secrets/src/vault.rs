//! A client for HashiCorp Vault's key-value engine, version 2.

use std::time::Duration;

use conclave_net::{BufferedResponse, HttpsClient};
use conclave_types::Credential;
use http::{Method, Request, header};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::ProviderError;
use crate::provider_http::{encode_path, parse_response, send};

const LOOKUP_PATH: &str = "v1/auth/token/lookup-self";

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

impl Vault {
    /// Returns the value of `key` in the secret at `path`, which is relative to the provider's path.
    pub(crate) async fn read(&self, path: Option<&str>, key: &str) -> Result<Option<Value>, ProviderError> {
        let parts: Vec<&str> = self.path.as_deref().into_iter().chain(path).collect();
        if parts.is_empty() {
            let reason = "neither the provider nor the secret names a path";
            return Err(ProviderError::InvalidSettings(reason.into()));
        }
        let response = self.request(Method::GET, &data_path(&parts.join("/"))?).await?;
        let mut secret: Envelope<Envelope<Map<String, Value>>> = parse_response(&self.url, &response)?;
        Ok(secret.data.data.remove(key))
    }

    /// Checks that Vault accepts the token, and lets it read the provider's path.
    pub(crate) async fn check(&self) -> Result<(), ProviderError> {
        if let Some(path) = &self.path {
            // Vault responds with 404 to a token that may read a path that is only a prefix of secrets.
            let response = self.request(Method::GET, &data_path(path)?).await?;
            if response.status != 404 {
                return parse_response::<Value>(&self.url, &response).map(drop);
            }
        }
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
        // A redirect must not send the token without TLS if the configured URL has TLS.
        let allow_http = self.url.starts_with("http://");
        let client = HttpsClient::for_external_pem(self.certificate.as_ref().map(String::as_bytes), allow_http);
        client.map_err(ProviderError::InvalidCertificate)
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
            Some(url) if response.status == 307 => send(&client, request(url)).await,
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
        let client = vault.client().unwrap();
        let redirected = Request::get(format!("http://{address}/{LOOKUP_PATH}"));
        let Err(error) = send(&client, redirected).await else {
            panic!("the client sent a request without TLS");
        };
        assert!(error.to_string().contains("unsupported scheme http"), "{error}");
    }
}
