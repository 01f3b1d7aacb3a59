//! Reading secrets from where others keep them: HashiCorp Vault (key-value engine, version 2) and other Cloudify managers.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_net::{Authorities, HttpsClient};
use http::{Request, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

/// For connecting and answering.
const DEADLINE: Duration = Duration::from_secs(10);
/// What a part of a path may hold as it is.
const PART: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// How a provider is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Provider {
    /// The cluster itself.
    Local,
    /// HashiCorp Vault.
    Vault {
        /// `https://host:port`.
        url: String,
        /// What opens it.
        token: String,
        /// The secret's path, or what goes before those of the secrets.
        path: Option<String>,
    },
    /// Another manager.
    Manager {
        /// `https://host:port`.
        url: String,
        /// Its name and content: user and password, or a token.
        credentials: (header::HeaderName, String),
        /// Whose secrets.
        tenant: String,
        /// PEM, where its certificate is not from an authority that the system trusts.
        certificate: Option<String>,
    },
}

/// Connection parameters, read one by one; what nobody has read is refused.
struct Parameters<'p> {
    given: &'p Map<String, Value>,
    read: Vec<&'static str>,
}

impl Parameters<'_> {
    fn optional(&mut self, name: &'static str) -> Result<Option<String>, String> {
        self.read.push(name);
        match self.given.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
            Some(Value::Number(number)) => Ok(Some(number.to_string())),
            Some(_) => Err(format!("connection parameter {name}: a string is expected")),
        }
    }

    fn needed(&mut self, name: &'static str) -> Result<String, String> {
        let found = self.optional(name)?;
        found.ok_or_else(|| format!("connection parameter {name} is missing"))
    }

    fn end(self) -> Result<(), String> {
        match self.given.keys().find(|name| !self.read.contains(&name.as_str())) {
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
    /// Reads a provider's type and connection parameters.
    ///
    /// # Errors
    /// What is wrong with them, without their values.
    pub fn read(kind: &str, connection: &Map<String, Value>) -> Result<Self, String> {
        let mut parameters = Parameters {
            given: connection,
            read: Vec::new(),
        };
        let provider = match kind {
            "local" => Self::Local,
            "vault" => Self::Vault {
                url: address(&parameters.needed("url")?)?,
                token: parameters.needed("token")?,
                path: parameters.optional("path")?,
            },
            "cloudify" => manager(&mut parameters)?,
            _ => {
                return Err(format!(
                    "type {kind:?} is unknown; the supported types are local, vault and cloudify"
                ));
            }
        };
        parameters.end()?;
        Ok(provider)
    }

    /// The value of a secret. `options` are the secret's own.
    ///
    /// # Errors
    /// Why it cannot be had.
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
                let answer = self
                    .get(&format!("v1/secret/data/{}", escaped(&parts.join("/"))))
                    .await?;
                answer["data"]["data"].get(key).cloned()
            }
            Self::Manager { .. } => {
                let name = option("name").unwrap_or(key);
                let answer = self.get(&format!("api/v3.1/secrets/{}", escaped(name))).await?;
                answer.get("value").cloned()
            }
        };
        match found {
            Some(Value::String(text)) => Ok(text),
            None | Some(Value::Null) => Err(format!("it has no {key}")),
            Some(other) => Ok(other.to_string()),
        }
    }

    /// Whether it answers, and lets this manager in.
    ///
    /// # Errors
    /// Why not.
    pub async fn check(&self) -> Result<(), String> {
        match self {
            Self::Local => Ok(()),
            Self::Vault { path: Some(path), .. } => {
                self.get(&format!("v1/secret/data/{}", escaped(path))).await.map(drop)
            }
            Self::Vault { path: None, .. } => self.get("v1/auth/token/lookup-self").await.map(drop),
            Self::Manager { .. } => self.get("api/v3.1/status").await.map(drop),
        }
    }

    async fn get(&self, path: &str) -> Result<Value, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let (url, client, headers) = match self {
            Self::Local => return Err("it is not a remote provider".into()),
            Self::Vault { url, token, .. } => {
                let client = HttpsClient::for_outside(None, true);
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
                    Some(pem) => Authorities::new(pem).and_then(|authorities| HttpsClient::trusting(&authorities)),
                    None => HttpsClient::for_outside(None, true),
                };
                let tenant = (header::HeaderName::from_static("tenant"), tenant.as_str());
                (url, client, vec![(name.clone(), value.as_str()), tenant])
            }
        };
        let mut request = Request::get(format!("{url}/{path}"));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let request = request.body(Full::<Bytes>::default()).map_err(|error| text(&error))?;
        let client = client.map_err(|error| text(&error))?;
        let answer = client.send(request, DEADLINE).await.map_err(|error| text(&error))?;
        if answer.status != 200 {
            return Err(format!("{url} responded with status {}", answer.status));
        }
        // What it says is secret: no part of it goes into an error.
        serde_json::from_slice(&answer.body).map_err(|_| format!("{url} did not respond with JSON"))
    }
}

fn manager(parameters: &mut Parameters<'_>) -> Result<Provider, String> {
    let host = parameters.needed("host")?;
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
        url: address(&format!("{protocol}://{host}{port}"))?,
        credentials,
        tenant: parameters
            .optional("tenant")?
            .unwrap_or_else(|| "default_tenant".into()),
        certificate: parameters.optional("cert")?,
    })
}

/// `http://host:port` or `https://host:port`, without a slash at the end.
fn address(url: &str) -> Result<String, String> {
    let url = url.trim_end_matches('/');
    let parsed: Result<http::Uri, _> = url.parse();
    let scheme = parsed.as_ref().ok().and_then(http::Uri::scheme_str);
    let fits = matches!(scheme, Some("http" | "https")) && !url.contains(['?', '#', '@']);
    if fits {
        Ok(url.to_owned())
    } else {
        Err("the address is not of the form https://host:port".into())
    }
}

fn escaped(path: &str) -> String {
    let parts = path.split('/').filter(|part| !part.is_empty());
    let parts: Vec<String> = parts.map(|part| utf8_percent_encode(part, PART).to_string()).collect();
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(kind: &str, connection: Value) -> Result<Provider, String> {
        Provider::read(kind, connection.as_object().unwrap())
    }

    #[test]
    fn connections_are_read_or_refused_by_name() {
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
        for (kind, connection, named) in [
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
            let refused = read(kind, connection).unwrap_err();
            assert!(refused.contains(named) && !refused.contains("hidden"), "{refused}");
        }
    }

    #[test]
    fn paths_stay_paths() {
        assert_eq!(escaped("/a b/c?d=1/"), "a%20b/c%3Fd%3D1");
    }
}
