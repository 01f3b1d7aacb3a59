//! Client for the manager's REST API and file server. Requests are authenticated with the operation's execution token.

use std::time::Duration;

use bytes::Bytes;
use conclave_net::{BufferedResponse, CaBundle, HttpsClient, NetError};
use conclave_runtime::Backoff;
use http::{Method, Request, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::call::OperationCall;
use crate::services::ServiceError;

/// Timeout for one request, including retries. It is below the 30 s timeout of the `ctx` command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The characters to percent-encode in a path: all except letters, digits and `/._-`.
const PATH_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');

/// The addresses and CA certificates that operations use to connect to the manager's REST API and file server.
#[derive(Debug, Clone)]
pub struct ApiAccess {
    /// The hosts, in the order in which they are tried. Clones share the list. A manager lists only itself.
    hosts: tokio::sync::watch::Sender<Vec<String>>,
    pub port: u16,
    /// The CAs that verify the server certificate.
    pub authorities: CaBundle,
}

impl ApiAccess {
    #[must_use]
    pub fn new(hosts: Vec<String>, port: u16, authorities: CaBundle) -> Self {
        Self {
            hosts: tokio::sync::watch::Sender::new(hosts),
            port,
            authorities,
        }
    }

    /// Returns the hosts in the order in which they should be tried.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.hosts.borrow().clone()
    }

    /// Replaces the hosts after a change in cluster membership.
    pub fn replace_hosts(&self, hosts: Vec<String>) {
        self.hosts.send_replace(hosts);
    }

    /// Moves a host that did not respond to the end of the list.
    pub fn deprioritize_host(&self, host: &str) {
        self.hosts.send_modify(|hosts| hosts.sort_by_key(|other| other == host));
    }

    /// Returns the URL of a path on one of the hosts.
    #[must_use]
    pub fn url(&self, host: &str, path: &str) -> String {
        format!("https://{}{path}", conclave_net::host_port(host, self.port))
    }
}

/// HTTPS client that calls the manager on behalf of operations.
pub(crate) struct ManagerApi {
    access: ApiAccess,
    /// The client, or the error from creating it. The error is reported when a request is sent.
    client: Result<HttpsClient, NetError>,
}

impl ManagerApi {
    pub(crate) fn new(access: ApiAccess) -> Self {
        let client = HttpsClient::trusting(&access.authorities);
        Self { access, client }
    }

    pub(crate) fn access(&self) -> &ApiAccess {
        &self.access
    }

    /// Fetches a JSON object from the REST API.
    pub(crate) async fn get(&self, call: &OperationCall, path: &str) -> Result<Value, ServiceError> {
        let response = self
            .send_with_retry(call, Method::GET, &format!("/api/v3.1{path}"), RequestBody::default())
            .await?;
        serde_json::from_slice(&response).map_err(|error| ServiceError::Failed(format!("{path}: {error}")))
    }

    /// Downloads a file from the file server. `path` may include a query string.
    pub(crate) async fn get_file(&self, call: &OperationCall, path: &str) -> Result<Bytes, ServiceError> {
        self.send_with_retry(call, Method::GET, &format!("/resources/{path}"), RequestBody::default())
            .await
    }

    /// Uploads a file to the file server. `modified` is the modification time, in any format that the server accepts.
    pub(crate) async fn put_file(
        &self,
        call: &OperationCall,
        path: &str,
        file: &[u8],
        modified: Option<&str>,
    ) -> Result<(), ServiceError> {
        let content = RequestBody::form(file, modified);
        self.send_with_retry(call, Method::PUT, &format!("/resources/{path}"), content)
            .await
            .map(drop)
    }

    /// Deletes a file from the file server.
    pub(crate) async fn delete_file(&self, call: &OperationCall, path: &str) -> Result<(), ServiceError> {
        let path = format!("/resources/{path}");
        self.send_with_retry(call, Method::DELETE, &path, RequestBody::default())
            .await
            .map(drop)
    }

    /// Sends a request, and retries with backoff after connection errors and statuses 502 to 504, so that it survives a
    /// manager failover.
    async fn send_with_retry(
        &self,
        call: &OperationCall,
        method: Method,
        path: &str,
        content: RequestBody,
    ) -> Result<Bytes, ServiceError> {
        let failed = |reason: &dyn std::fmt::Display| ServiceError::Failed(format!("the manager's {path}: {reason}"));
        let client = self.client.as_ref().map_err(|error| failed(error))?;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
        let mut last_error = "the request timed out".to_owned();
        let retry_loop = async {
            loop {
                let host = self.access.hosts().into_iter().next().unwrap_or_default();
                let request = self
                    .request(call, &method, &self.access.url(&host, path), &content)
                    .map_err(|error| failed(&error))?;
                match client.send(request, REQUEST_TIMEOUT).await {
                    Ok(response) => match response.status {
                        502..=504 => last_error = error_message(&response),
                        // The file server also returns 404 for files that the caller may not read.
                        404 => return Err(ServiceError::NotFound(path.to_owned())),
                        400.. => return Err(failed(&error_message(&response))),
                        _ => return Ok(response.body),
                    },
                    Err(error) => last_error = error.to_string(),
                }
                self.access.deprioritize_host(&host);
                tokio::time::sleep(backoff.next_delay()).await;
            }
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, retry_loop).await {
            Ok(response) => response,
            Err(_) => Err(failed(&last_error)),
        }
    }

    fn request(
        &self,
        call: &OperationCall,
        method: &Method,
        url: &str,
        content: &RequestBody,
    ) -> Result<Request<Full<Bytes>>, http::Error> {
        Request::builder()
            .method(method)
            .uri(url)
            .header(header::CONTENT_TYPE, &content.content_type)
            .header("Execution-Token", call.token.expose())
            .header("Tenant", call.context.tenant.as_deref().unwrap_or("default_tenant"))
            .body(Full::new(content.body.clone()))
    }
}

/// A request body and its content type.
struct RequestBody {
    content_type: String,
    body: Bytes,
}

impl Default for RequestBody {
    fn default() -> Self {
        Self {
            content_type: "application/json".into(),
            body: Bytes::new(),
        }
    }
}

impl RequestBody {
    /// Builds a multipart form that contains a file.
    fn form(file: &[u8], modified: Option<&str>) -> Self {
        let boundary = uuid::Uuid::new_v4().simple().to_string();
        let part = |name: &str| format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"");
        let time = modified.map(|time| format!("{}\r\n\r\n{time}\r\n", part("mtime")));
        let head = format!(
            "{}{}; filename=\"file\"\r\n\r\n",
            time.unwrap_or_default(),
            part("file")
        );
        let end = format!("\r\n--{boundary}--\r\n");
        Self {
            content_type: format!("multipart/form-data; boundary={boundary}"),
            body: [head.as_bytes(), file, end.as_bytes()].concat().into(),
        }
    }
}

/// Percent-encodes one or more path segments. Slashes are preserved.
pub(crate) fn encode_path(text: &str) -> String {
    utf8_percent_encode(text, PATH_ENCODE_SET).to_string()
}

/// Returns the message of an error response, or its status if it has no message.
fn error_message(response: &BufferedResponse) -> String {
    let body: Option<Value> = serde_json::from_slice(&response.body).ok();
    let message = body.as_ref().and_then(|body| body["message"].as_str());
    message.map_or_else(|| format!("it responded with {}", response.status), str::to_owned)
}
