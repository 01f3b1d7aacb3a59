//! A client for the plugin routes of the REST API, which acts as the user of a `cfy` profile.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use conclave_model::{Plugin, PluginPython, VisibilityLevel};
use conclave_net::HttpsClient;
use http::Method;
use http_body_util::Full;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::profile::Profile;
use super::report;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A wagon can have hundreds of megabytes, which the manager replicates before it responds.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1800);

#[derive(Deserialize)]
struct Page<T> {
    items: Vec<T>,
}

#[derive(Deserialize)]
struct ErrorBody {
    message: String,
}

struct ApiRequest<'a> {
    method: Method,
    path: &'a str,
    content_type: &'static str,
    body: Bytes,
    timeout: Duration,
}

impl<'a> ApiRequest<'a> {
    fn new(method: Method, path: &'a str, body: Bytes) -> Self {
        Self {
            method,
            path,
            content_type: "application/json",
            body,
            timeout: REQUEST_TIMEOUT,
        }
    }
}

pub(super) struct PluginApi {
    client: HttpsClient,
    profile: Profile,
}

impl PluginApi {
    /// Checks the login and the tenant, so that a mistake shows before the build.
    pub(super) async fn connect(profile: Profile) -> Result<Self> {
        let client = HttpsClient::for_external(profile.ca_file.as_deref(), true)?;
        let api = Self { client, profile };
        let listed = api.get::<Value>("/plugins?_size=1&_include=id").await;
        listed.with_context(|| format!("failed to list the plugins of tenant {}", api.tenant()))?;
        Ok(api)
    }

    pub(super) fn tenant(&self) -> &str {
        &self.profile.tenant
    }

    /// Returns the Python versions of all managers that respond.
    pub(super) async fn python_versions(&self) -> Result<Vec<String>> {
        let mut versions = BTreeSet::new();
        let mut failures = Vec::new();
        for url in &self.profile.urls {
            let request = ApiRequest::new(Method::GET, "/plugin-python", Bytes::new());
            match self.send_to::<PluginPython>(std::slice::from_ref(url), &request).await {
                Ok(python) => versions.extend([python.version]),
                Err(error) => failures.push(format!("failed to ask {url} for its Python version: {error}")),
            }
        }
        ensure!(!versions.is_empty(), "{}. Name it with --python", failures.join("; "));
        for failure in failures {
            report(&format!("warning: {failure}"));
        }
        Ok(versions.into_iter().collect())
    }

    /// Returns the tenant's own uploads of a package.
    pub(super) async fn uploads(&self, package: &str) -> Result<Vec<Plugin>> {
        let listed = self
            .get::<Page<Plugin>>(&format!("/plugins?package_name={package}"))
            .await;
        let mut uploads = listed.context("failed to list the plugins")?.items;
        uploads.retain(|plugin| plugin.owner.tenant_name.as_str() == self.tenant());
        Ok(uploads)
    }

    pub(super) async fn plugin(&self, plugin: &Plugin) -> Result<Plugin> {
        let current = self.get(&format!("/plugins/{}", plugin.id)).await;
        current.context("failed to read the plugin's state")
    }

    pub(super) async fn upload(&self, archive: Vec<u8>, visibility: VisibilityLevel) -> Result<Plugin> {
        let path = format!("/plugins?visibility={visibility}");
        let request = ApiRequest {
            content_type: "application/octet-stream",
            timeout: UPLOAD_TIMEOUT,
            ..ApiRequest::new(Method::POST, &path, archive.into())
        };
        let uploaded = self.send_to(&self.profile.urls, &request);
        uploaded.await.context("failed to upload the plugin")
    }

    pub(super) async fn set_visibility(&self, plugin: &Plugin, visibility: VisibilityLevel) -> Result<Plugin> {
        let path = format!("/plugins/{}/set-visibility", plugin.id);
        let changed = self
            .change(Method::PATCH, &path, &json!({"visibility": visibility}))
            .await;
        changed.context("failed to change the plugin's visibility")
    }

    /// Asks all managers to build the plugin's environment.
    pub(super) async fn request_installation(&self, plugin: &Plugin) -> Result<Plugin> {
        let path = format!("/plugins/{}", plugin.id);
        let requested = self.change(Method::POST, &path, &json!({"action": "install"})).await;
        requested.context("failed to start the installation")
    }

    pub(super) async fn delete(&self, plugin: &Plugin) -> Result<()> {
        let path = format!("/plugins/{}", plugin.id);
        self.change::<Value>(Method::DELETE, &path, &json!({})).await.map(drop)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let request = ApiRequest::new(Method::GET, path, Bytes::new());
        self.send_to(&self.profile.urls, &request).await
    }

    async fn change<T: DeserializeOwned>(&self, method: Method, path: &str, body: &Value) -> Result<T> {
        let request = ApiRequest::new(method, path, body.to_string().into());
        self.send_to(&self.profile.urls, &request).await
    }

    /// Tries the managers in turn. A repeated request does no harm, because a manager refuses a duplicate upload.
    async fn send_to<T: DeserializeOwned>(&self, urls: &[String], request: &ApiRequest<'_>) -> Result<T> {
        let mut failures = Vec::new();
        for url in urls {
            let (login_header, login) = &self.profile.login;
            let message = http::Request::builder()
                .method(&request.method)
                .uri(format!("{url}/api/v3.1{}", request.path))
                .header(*login_header, login.expose())
                .header("tenant", self.tenant())
                .header("content-type", request.content_type)
                .body(Full::new(request.body.clone()))?;
            let response = match self.client.send_buffered_with_retries(message, request.timeout).await {
                Ok(response) => response,
                Err(error) => {
                    failures.push(error.to_string());
                    continue;
                }
            };
            if response.status < 300 {
                let content: &[u8] = if response.body.is_empty() {
                    b"null"
                } else {
                    &response.body
                };
                return serde_json::from_slice(content).with_context(|| format!("unexpected response from {url}"));
            }
            let error = serde_json::from_slice::<ErrorBody>(&response.body);
            let message = error.map_or_else(|_| format!("{url} responded with {}", response.status), |e| e.message);
            if response.status < 500 {
                bail!(message);
            }
            failures.push(message);
        }
        Err(anyhow!(failures.join("; ")))
    }
}
