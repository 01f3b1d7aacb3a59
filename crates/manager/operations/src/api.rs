//! Client for the manager's REST API and file server. Requests are authenticated with the operation's execution token.

use std::time::Duration;

use bytes::Bytes;
use conclave_net::{ApiAccess, ManagerClient, ManagerError, ManagerRequest, NetError};
use conclave_runtime::FailureTimeout;
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::call::OperationCall;
use crate::services::ServiceError;

/// Timeout for one request, including retries. It is below the timeout of the `ctx` command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
const _: () = assert!(crate::ctx_command::DEFAULT_TIMEOUT_SECS > REQUEST_TIMEOUT.as_secs());
/// The request goes to another manager after this long without progress.
const FIRST_STALL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(6);
/// Later attempts get most of the remaining time, because the request itself may be slow.
const STALL_TIMEOUT: Duration = Duration::from_secs(17);
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// The characters to percent-encode in a path: all except letters, digits and `/._-`.
const PATH_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');

/// HTTPS client that calls the manager on behalf of operations.
pub(crate) struct ManagerApi {
    access: ApiAccess,
    /// The client, or the error from creating it. The error is reported when a request is sent.
    client: Result<ManagerClient, NetError>,
}

impl ManagerApi {
    pub(crate) fn new(access: ApiAccess) -> Self {
        let client = ManagerClient::new(access.clone());
        Self { access, client }
    }

    pub(crate) fn access(&self) -> &ApiAccess {
        &self.access
    }

    /// Fetches a JSON object from the REST API.
    pub(crate) async fn get(&self, call: &OperationCall, path: &str) -> Result<Value, ServiceError> {
        let response = self
            .send(call, Method::GET, &format!("/api/v3.1{path}"), RequestBody::default())
            .await?;
        serde_json::from_slice(&response).map_err(|error| ServiceError::Failed(format!("{path}: {error}")))
    }

    /// Downloads a file from the file server. `path` may include a query string.
    pub(crate) async fn get_file(&self, call: &OperationCall, path: &str) -> Result<Bytes, ServiceError> {
        self.send(call, Method::GET, &format!("/resources/{path}"), RequestBody::default())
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
        self.send(call, Method::PUT, &format!("/resources/{path}"), content)
            .await
            .map(drop)
    }

    /// Deletes a file from the file server.
    pub(crate) async fn delete_file(&self, call: &OperationCall, path: &str) -> Result<(), ServiceError> {
        let path = format!("/resources/{path}");
        self.send(call, Method::DELETE, &path, RequestBody::default())
            .await
            .map(drop)
    }

    /// Sends a request with the token of an operation, and fails over between the managers.
    async fn send(
        &self,
        call: &OperationCall,
        method: Method,
        path: &str,
        content: RequestBody,
    ) -> Result<Bytes, ServiceError> {
        let failed = |reason: &dyn std::fmt::Display| ServiceError::Failed(format!("the manager's {path}: {reason}"));
        let client = self.configured_client().map_err(|error| failed(error))?;
        let request = ManagerRequest::new(method, path.to_owned(), content.body)
            .with_header("content-type", &content.content_type)
            .with_header("execution-token", call.token.expose())
            .with_header("tenant", call.context.tenant.as_deref().unwrap_or("default_tenant"));
        match client.send(&request, REQUEST_TIMEOUT).await {
            Ok(body) => Ok(body),
            // The file server also returns 404 for files that the caller may not read.
            Err(ManagerError::Rejected { status: 404, .. }) => Err(ServiceError::NotFound(path.to_owned())),
            Err(ManagerError::Rejected { message, .. }) => Err(failed(&message)),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Returns a client whose timeouts suit the current number of managers.
    fn configured_client(&self) -> Result<ManagerClient, &NetError> {
        let mut client = self.client.as_ref()?.clone();
        let options = &mut client.options;
        options.total_timeout = REQUEST_TIMEOUT;
        options.max_retry_delay = Duration::from_secs(2);
        options.retried_statuses = 502..=504;
        options.max_response_bytes = MAX_RESPONSE_BYTES;
        if self.access.hosts().len() > 1 {
            options.first_stall_timeout = FIRST_STALL_TIMEOUT.get();
            options.stall_timeout = STALL_TIMEOUT;
        } else {
            options.stall_timeout = REQUEST_TIMEOUT;
        }
        Ok(client)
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
