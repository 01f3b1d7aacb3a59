//! Fetches secrets from external providers: HashiCorp Vault (key-value engine, version 2) and other Cloudify managers.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_net::{CaBundle, HttpsClient};
use http::{Request, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

/// Timeout for a request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The characters that are percent-encoded in a path segment.
const PATH_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The type and connection settings of a secrets provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Provider {
    /// The cluster itself.
    Local,
    /// HashiCorp Vault.
    Vault {
        /// `https://host:port`.
        url: String,
        /// The Vault access token.
        token: String,
        /// The secret's path, or a prefix for the paths of the secrets.
        path: Option<String>,
    },
    /// Another manager.
    Manager {
        /// `https://host:port`.
        url: String,
        /// The name and value of the authentication header, which contains a user and password or a token.
        credentials: (header::HeaderName, String),
        /// The tenant whose secrets are read.
        tenant: String,
        /// The CA certificate (PEM), if the system does not trust the manager's CA.
        certificate: Option<String>,
    },
}

/// A reader for connection parameters. It rejects any parameter that was never read.
struct Parameters<'p> {
    values: &'p Map<String, Value>,
    read: Vec<&'static str>,
}

impl Parameters<'_> {
    fn optional(&mut self, name: &'static str) -> Result<Option<String>, String> {
        self.read.push(name);
        match self.values.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
            Some(Value::Number(number)) => Ok(Some(number.to_string())),
            Some(_) => Err(format!("connection parameter {name}: a string is expected")),
        }
    }

    fn required(&mut self, name: &'static str) -> Result<String, String> {
        let found = self.optional(name)?;
        found.ok_or_else(|| format!("connection parameter {name} is missing"))
    }

    fn reject_unknown(self) -> Result<(), String> {
        match self.values.keys().find(|name| !self.read.contains(&name.as_str())) {
            None => Ok(()),
            Some(name) if self.read.is_empty() => Err(format!(
                "connection parameter {name}: this provider type takes no parameters"
            )),
            Some(name) => Err(format!(
                "connection parameter {name} is not supported; the supported parameters are {}",
                self.read.join(", ")
            )),
        }
    }
}

impl Provider {
    /// Parses a provider's type and connection parameters.
    ///
    /// # Errors
    /// Returns a description of the problem that omits the parameters' values.
    pub fn parse(kind: &str, connection: &Map<String, Value>) -> Result<Self, String> {
        let mut parameters = Parameters {
            values: connection,
            read: Vec::new(),
        };
        let provider = match kind {
            "local" => Self::Local,
            "vault" => Self::Vault {
                url: normalize_url(&parameters.required("url")?)?,
                token: parameters.required("token")?,
                path: parameters.optional("path")?,
            },
            "cloudify" => parse_manager(&mut parameters)?,
            _ => {
                return Err(format!(
                    "type {kind:?} is unknown; the supported types are local, vault and cloudify"
                ));
            }
        };
        parameters.reject_unknown()?;
        Ok(provider)
    }

    /// Fetches the value of a secret. `options` are that secret's provider options.
    ///
    /// # Errors
    /// Returns the reason why the value could not be fetched.
    pub(crate) async fn fetch(&self, key: &str, options: &Map<String, Value>) -> Result<String, String> {
        let option = |name: &str| {
            options
                .get(name)
                .and_then(Value::as_str)
                .filter(|text| !text.is_empty())
        };
        let found = match self {
            Self::Local => return Err("a local provider has no external values".into()),
            Self::Vault { path, .. } => {
                let parts: Vec<&str> = path.as_deref().into_iter().chain(option("path")).collect();
                if parts.is_empty() {
                    return Err("neither the provider nor the secret names a path".into());
                }
                let response = self
                    .get(&format!("v1/secret/data/{}", encode_path(&parts.join("/"))?))
                    .await?;
                response["data"]["data"].get(key).cloned()
            }
            Self::Manager { .. } => {
                let name = option("name").unwrap_or(key);
                let response = self.get(&format!("api/v3.1/secrets/{}", encode_path(name)?)).await?;
                response.get("value").cloned()
            }
        };
        match found {
            Some(Value::String(text)) => Ok(text),
            None | Some(Value::Null) => Err(format!("it has no {key}")),
            Some(other) => Ok(other.to_string()),
        }
    }

    /// Checks that the provider responds and accepts the credentials.
    ///
    /// # Errors
    /// Returns the reason why the check failed.
    pub async fn check(&self) -> Result<(), String> {
        match self {
            Self::Local => Ok(()),
            Self::Vault { path, .. } => {
                if let Some(path) = path {
                    // Vault responds with 404 to a token that may read a path that is only a prefix of secrets.
                    let (url, response) = self.send(&format!("v1/secret/data/{}", encode_path(path)?)).await?;
                    if response.status != 404 {
                        return parse_response(url, &response).map(drop);
                    }
                }
                self.get("v1/auth/token/lookup-self").await.map(drop)
            }
            Self::Manager { .. } => self.get("api/v3.1/status").await.map(drop),
        }
    }

    async fn get(&self, path: &str) -> Result<Value, String> {
        let (url, response) = self.send(path).await?;
        parse_response(url, &response)
    }

    /// Returns the provider's URL and its response.
    async fn send(&self, path: &str) -> Result<(&str, conclave_net::BufferedResponse), String> {
        let to_message = |error: &dyn std::fmt::Display| error.to_string();
        let (url, client, headers) = match self {
            Self::Local => return Err("it is not a remote provider".into()),
            Self::Vault { url, token, .. } => {
                let client = HttpsClient::for_external(None, true);
                let name = header::HeaderName::from_static("x-vault-token");
                (url, client, vec![(name, token.as_str())])
            }
            Self::Manager {
                url,
                credentials: (name, value),
                tenant,
                certificate,
            } => {
                let client = match certificate {
                    Some(pem) => CaBundle::new(pem).and_then(|authorities| HttpsClient::trusting(&authorities)),
                    None => HttpsClient::for_external(None, true),
                };
                let tenant = (header::HeaderName::from_static("tenant"), tenant.as_str());
                (url, client, vec![(name.clone(), value.as_str()), tenant])
            }
        };
        let mut request = Request::get(format!("{url}/{path}"));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let request = request
            .body(Full::<Bytes>::default())
            .map_err(|error| to_message(&error))?;
        let client = client.map_err(|error| to_message(&error))?;
        let response = client
            .send(request, REQUEST_TIMEOUT)
            .await
            .map_err(|error| to_message(&error))?;
        Ok((url, response))
    }
}

fn parse_response(url: &str, response: &conclave_net::BufferedResponse) -> Result<Value, String> {
    if response.status != 200 {
        return Err(format!("{url} responded with status {}", response.status));
    }
    // The response is secret, so no part of it may appear in an error.
    serde_json::from_slice(&response.body).map_err(|error| {
        format!(
            "{url} did not respond with JSON: line {}, column {} is invalid",
            error.line(),
            error.column()
        )
    })
}

fn parse_manager(parameters: &mut Parameters<'_>) -> Result<Provider, String> {
    let host = parameters.required("host")?;
    let protocol = parameters.optional("protocol")?.unwrap_or_else(|| "https".into());
    let port = parameters.optional("port")?;
    let port = port.map_or_else(String::new, |port| format!(":{port}"));
    let (username, password) = (parameters.optional("username")?, parameters.optional("password")?);
    let credentials = match (parameters.optional("token")?, username, password) {
        (Some(token), _, _) => (header::HeaderName::from_static("authentication-token"), token),
        (None, Some(username), Some(password)) => {
            let basic = STANDARD.encode(format!("{username}:{password}"));
            (header::AUTHORIZATION, format!("Basic {basic}"))
        }
        _ => return Err("connection parameters token, or username and password, are missing".into()),
    };
    Ok(Provider::Manager {
        url: normalize_url(&format!("{protocol}://{host}{port}"))?,
        credentials,
        tenant: parameters
            .optional("tenant")?
            .unwrap_or_else(|| "default_tenant".into()),
        certificate: parameters.optional("cert")?,
    })
}

/// Validates an `http://host:port` or `https://host:port` URL and removes trailing slashes.
fn normalize_url(url: &str) -> Result<String, String> {
    let url = url.trim_end_matches('/');
    let parsed: Result<http::Uri, _> = url.parse();
    let scheme = parsed.as_ref().ok().and_then(http::Uri::scheme_str);
    let is_valid = matches!(scheme, Some("http" | "https")) && !url.contains(['?', '#', '@']);
    if is_valid {
        Ok(url.to_owned())
    } else {
        Err("the address is not of the form https://host:port".into())
    }
}

fn encode_path(path: &str) -> Result<String, String> {
    if path.split('/').any(|part| part == "..") {
        return Err("a path must not contain `..`".into());
    }
    let parts = path.split('/').filter(|part| !part.is_empty());
    let parts: Vec<String> = parts
        .map(|part| utf8_percent_encode(part, PATH_SEGMENT).to_string())
        .collect();
    Ok(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_secrets_path_cannot_leave_the_providers_prefix() {
        let connection = json!({"url": "http://127.0.0.1:1", "token": "t", "path": "team"});
        let vault = Provider::parse("vault", connection.as_object().unwrap()).unwrap();
        let options = json!({"path": "a/../../other"});
        let error = vault.fetch("key", options.as_object().unwrap()).await;
        assert_eq!(error.unwrap_err(), "a path must not contain `..`");
        assert_eq!(encode_path("%2e%2e/a b").unwrap(), "%252e%252e/a%20b");
    }

    fn read(kind: &str, connection: Value) -> Result<Provider, String> {
        Provider::parse(kind, connection.as_object().unwrap())
    }

    #[test]
    fn invalid_connection_error_names_the_parameter() {
        let vault = read(
            "vault",
            json!({"url": "http://localhost:8200/", "token": "t", "path": "a/b"}),
        )
        .unwrap();
        assert!(matches!(vault, Provider::Vault { url, .. } if url == "http://localhost:8200"));
        let manager = read(
            "cloudify",
            json!({"host": "m", "port": 443, "username": "u", "password": "p"}),
        )
        .unwrap();
        assert!(matches!(manager, Provider::Manager { url, .. } if url == "https://m:443"));
        for (kind, connection, expected) in [
            ("other", json!({}), "other"),
            ("local", json!({"url": "x"}), "url"),
            ("vault", json!({"url": "http://v"}), "token"),
            (
                "vault",
                json!({"url": "file:///etc", "token": "t"}),
                "https://host:port",
            ),
            ("vault", json!({"url": "http://v", "token": ["hidden"]}), "token"),
            ("cloudify", json!({"host": "m", "username": "u"}), "password"),
            (
                "cloudify",
                json!({"host": "m", "token": "t", "trust_all": true}),
                "trust_all",
            ),
        ] {
            let error = read(kind, connection).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn path_segments_are_percent_encoded() {
        assert_eq!(encode_path("/a b/c?d=1/").unwrap(), "a%20b/c%3Fd%3D1");
    }
}
