//! The manager's REST API and file server, asked with the rights of an operation's execution.

use std::time::Duration;

use bytes::Bytes;
use conclave_net::{Answer, Authorities, HttpsClient};
use conclave_runtime::Backoff;
use http::{Method, Request, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::call::OperationCall;
use crate::services::ServiceError;

/// For one request with its repetitions: the `ctx` command waits for 30 s.
const TIMEOUT: Duration = Duration::from_secs(25);
/// What stands in a path as it is.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');

/// Where operations reach the manager's REST API and file server.
#[derive(Debug, Clone)]
pub struct ApiAccess {
    /// In the order in which they are asked; clones share it. On a manager there is its own alone.
    hosts: tokio::sync::watch::Sender<Vec<String>>,
    /// The port.
    pub port: u16,
    /// Whose certificates it is verified by.
    pub authorities: Authorities,
}

impl ApiAccess {
    /// The API at these addresses.
    #[must_use]
    pub fn new(hosts: Vec<String>, port: u16, authorities: Authorities) -> Self {
        Self {
            hosts: tokio::sync::watch::Sender::new(hosts),
            port,
            authorities,
        }
    }

    /// The addresses, the most promising first.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.hosts.borrow().clone()
    }

    /// The cluster has other nodes now.
    pub fn replace_hosts(&self, hosts: Vec<String>) {
        self.hosts.send_replace(hosts);
    }

    /// Puts one last that has not answered.
    pub fn pass_over(&self, host: &str) {
        self.hosts.send_modify(|hosts| hosts.sort_by_key(|other| other == host));
    }

    /// The URL of a path at one of the addresses.
    #[must_use]
    pub fn url(&self, host: &str, path: &str) -> String {
        let (open, close) = if host.contains(':') { ("[", "]") } else { ("", "") };
        format!("https://{open}{host}{close}:{}{path}", self.port)
    }
}

/// Asks for operations.
pub(crate) struct ManagerApi {
    access: ApiAccess,
    /// Why there is none is said when one is needed.
    client: Result<HttpsClient, String>,
}

impl ManagerApi {
    pub(crate) fn new(access: ApiAccess) -> Self {
        let client = HttpsClient::trusting(&access.authorities).map_err(|error| error.to_string());
        Self { access, client }
    }

    pub(crate) fn access(&self) -> &ApiAccess {
        &self.access
    }

    /// An object of the API.
    pub(crate) async fn get(&self, call: &OperationCall, path: &str) -> Result<Value, ServiceError> {
        let answer = self
            .ask(call, Method::GET, &format!("/api/v3.1{path}"), Content::default())
            .await?;
        serde_json::from_slice(&answer).map_err(|error| ServiceError::Failed(format!("{path}: {error}")))
    }

    /// A file of the file server, by its path there. A question mark begins the query.
    pub(crate) async fn file(&self, call: &OperationCall, path: &str) -> Result<Bytes, ServiceError> {
        self.ask(call, Method::GET, &format!("/resources/{path}"), Content::default())
            .await
    }

    /// Stores a file on the file server. The time of its last change may be a text of any form that the server reads.
    pub(crate) async fn put_file(
        &self,
        call: &OperationCall,
        path: &str,
        file: &[u8],
        modified: Option<&str>,
    ) -> Result<(), ServiceError> {
        let content = Content::form(file, modified);
        self.ask(call, Method::PUT, &format!("/resources/{path}"), content)
            .await
            .map(drop)
    }

    /// Removes a file from the file server.
    pub(crate) async fn delete_file(&self, call: &OperationCall, path: &str) -> Result<(), ServiceError> {
        let path = format!("/resources/{path}");
        self.ask(call, Method::DELETE, &path, Content::default())
            .await
            .map(drop)
    }

    /// Asks until there is an answer: a failover of the manager is waited for.
    async fn ask(
        &self,
        call: &OperationCall,
        method: Method,
        path: &str,
        content: Content,
    ) -> Result<Bytes, ServiceError> {
        let failed = |why: &dyn std::fmt::Display| ServiceError::Failed(format!("the manager's {path}: {why}"));
        let client = self.client.as_ref().map_err(|error| failed(error))?;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
        let mut last = "the request timed out".to_owned();
        let asking = async {
            loop {
                let host = self.access.hosts().into_iter().next().unwrap_or_default();
                let request = self
                    .request(call, &method, &self.access.url(&host, path), &content)
                    .map_err(|error| failed(&error))?;
                match client.send(request, TIMEOUT).await {
                    Ok(answer) => match answer.status {
                        502..=504 => last = said(&answer),
                        // The file server does not tell what may not be read from what is not there.
                        404 => return Err(ServiceError::NotFound(path.to_owned())),
                        400.. => return Err(failed(&said(&answer))),
                        _ => return Ok(answer.body),
                    },
                    Err(error) => last = error.to_string(),
                }
                self.access.pass_over(&host);
                tokio::time::sleep(backoff.next_delay()).await;
            }
        };
        match tokio::time::timeout(TIMEOUT, asking).await {
            Ok(answer) => answer,
            Err(_) => Err(failed(&last)),
        }
    }

    fn request(
        &self,
        call: &OperationCall,
        method: &Method,
        url: &str,
        content: &Content,
    ) -> Result<Request<Full<Bytes>>, http::Error> {
        Request::builder()
            .method(method)
            .uri(url)
            .header(header::CONTENT_TYPE, &content.kind)
            .header("Execution-Token", &call.token)
            .header("Tenant", call.context.tenant.as_deref().unwrap_or("default_tenant"))
            .body(Full::new(content.body.clone()))
    }
}

/// The body of a request.
struct Content {
    kind: String,
    body: Bytes,
}

impl Default for Content {
    fn default() -> Self {
        Self {
            kind: "application/json".into(),
            body: Bytes::new(),
        }
    }
}

impl Content {
    /// A form with a file in it.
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
            kind: format!("multipart/form-data; boundary={boundary}"),
            body: [head.as_bytes(), file, end.as_bytes()].concat().into(),
        }
    }
}

/// Any text as a part of a path, or of several.
pub(crate) fn encoded(text: &str) -> String {
    utf8_percent_encode(text, PLAIN).to_string()
}

/// What an error says, else its status.
fn said(answer: &Answer) -> String {
    let body: Option<Value> = serde_json::from_slice(&answer.body).ok();
    let message = body.as_ref().and_then(|body| body["message"].as_str());
    message.map_or_else(|| format!("it responded with {}", answer.status), str::to_owned)
}
