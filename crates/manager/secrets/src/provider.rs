//! The types of secrets providers, and their connection parameters.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_net::{CaBundle, HttpsClient};
use http::{Request, header};
use serde_json::{Map, Value};

use crate::provider_http::{encode_path, parse_response, send};
use crate::vault::Vault;
use crate::{ProviderError, ProviderOptions};

/// The type and connection settings of a secrets provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Provider {
    /// The cluster itself.
    Local,
    /// HashiCorp Vault.
    Vault(Vault),
    /// Another manager.
    Manager(Manager),
}

/// The connection settings of another manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manager {
    /// `https://host:port`.
    url: String,
    /// The name and value of the authentication header, which contains a user and password or a token.
    credentials: (header::HeaderName, String),
    /// The tenant whose secrets are read.
    tenant: String,
    /// The CA certificate (PEM), if the system does not trust the manager's CA.
    certificate: Option<String>,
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
            "vault" => Self::Vault(Vault {
                url: normalize_url(&parameters.required("url")?)?,
                token: parameters.required("token")?.into(),
                path: parameters.optional("path")?,
                namespace: parameters.optional("namespace")?,
                certificate: parameters.optional("cert")?,
            }),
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
    pub(crate) async fn fetch(&self, key: &str, options: &ProviderOptions) -> Result<Value, ProviderError> {
        let location = options.location.as_deref();
        let found = match self {
            Self::Local => {
                let reason = "a local provider has no external values";
                return Err(ProviderError::InvalidSettings(reason.into()));
            }
            Self::Vault(vault) => vault.read(location, key).await?,
            Self::Manager(manager) => {
                let name = location.unwrap_or(key);
                let response = manager.get(&format!("api/v3.1/secrets/{}", encode_path(name)?)).await?;
                response.get("value").cloned()
            }
        };
        let found = found.filter(|value| !value.is_null());
        found.ok_or_else(|| ProviderError::MissingKey(key.to_owned()))
    }

    /// Describes the place that [`Self::fetch`] reads.
    pub(crate) fn describe_location(&self, key: &str, options: &ProviderOptions) -> String {
        let location = options.location.as_deref();
        match self {
            Self::Vault(vault) => format!("the path `secret/data/{}`", vault.full_path(location)),
            Self::Local | Self::Manager(_) => format!("the key `{}`", location.unwrap_or(key)),
        }
    }

    /// Sends one request that shows whether the provider is available.
    pub(crate) async fn ping(&self) -> Result<(), ProviderError> {
        match self {
            Self::Vault(vault) => vault.ping().await,
            Self::Local | Self::Manager(_) => self.check().await,
        }
    }

    /// Checks that the provider responds and accepts the credentials.
    ///
    /// # Errors
    /// Returns the reason why the check failed.
    pub async fn check(&self) -> Result<(), ProviderError> {
        match self {
            Self::Local => Ok(()),
            Self::Vault(vault) => vault.check().await,
            Self::Manager(manager) => manager.get("api/v3.1/status").await.map(drop),
        }
    }
}

impl Manager {
    async fn get(&self, path: &str) -> Result<Value, ProviderError> {
        let client = match &self.certificate {
            Some(pem) => HttpsClient::for_other_cluster(&CaBundle::new(pem)?)?,
            None => HttpsClient::for_external(None, true)?,
        };
        let request = Request::get(format!("{}/{path}", self.url))
            .header(&self.credentials.0, &self.credentials.1)
            .header("tenant", &self.tenant);
        let response = send(&client, request).await?;
        parse_response(&self.url, &response)
    }
}

fn parse_manager(parameters: &mut Parameters<'_>) -> Result<Provider, String> {
    let host = parameters.required("host")?;
    let protocol = parameters.optional("protocol")?.unwrap_or_else(|| "https".into());
    let port = parameters.optional("port")?;
    let port = port.map_or_else(String::new, |port| format!(":{port}"));
    let username = parameters.optional("username")?;
    let password = parameters.optional("password")?;
    let credentials = match (parameters.optional("token")?, username, password) {
        (Some(token), _, _) => (header::HeaderName::from_static("authentication-token"), token),
        (None, Some(username), Some(password)) => {
            let basic = STANDARD.encode(format!("{username}:{password}"));
            (header::AUTHORIZATION, format!("Basic {basic}"))
        }
        _ => return Err("connection parameters token, or username and password, are missing".into()),
    };
    Ok(Provider::Manager(Manager {
        url: normalize_url(&format!("{protocol}://{host}{port}"))?,
        credentials,
        tenant: parameters
            .optional("tenant")?
            .unwrap_or_else(|| "default_tenant".into()),
        certificate: parameters.optional("cert")?,
    }))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_secrets_path_cannot_leave_the_providers_prefix() {
        let connection = json!({"url": "http://127.0.0.1:1", "token": "t", "path": "team"});
        let vault = Provider::parse("vault", connection.as_object().unwrap()).unwrap();
        let options = json!({"path": "a/../../other"});
        let options = ProviderOptions::from_stored("vault", options.as_object().unwrap());
        let error = vault.fetch("key", &options).await;
        assert_eq!(error.unwrap_err().to_string(), "a path must not contain `..`");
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
        assert!(matches!(vault, Provider::Vault(vault) if vault.url == "http://localhost:8200"));
        let manager = read(
            "cloudify",
            json!({"host": "m", "port": 443, "username": "u", "password": "p"}),
        )
        .unwrap();
        assert!(matches!(manager, Provider::Manager(manager) if manager.url == "https://m:443"));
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
