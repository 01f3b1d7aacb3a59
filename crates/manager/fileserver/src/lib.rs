//! The file server behind `/resources`, on ports 53333 and 443 (docs/reference/rest-api.md#the-file-server). It serves
//! resource files to authorized callers.
//!
//! A file is served at the version listed in the manifest, completely or by range. Content that this node lacks is
//! streamed from a peer. This crate handles paths, tenants and HTTP. It does not interpret the files or replicate them.

mod conditional;
mod confirmation;
mod directory;
mod error;
mod get;
mod resource_path;
mod visibility;
mod visibility_cache;
mod write;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::get;
use axum::{Extension, Json, Router};
use conclave_auth::{Authenticator, Permission, Principal, TenantPermit, TenantPool};
use conclave_filesync::{FileSync, UploadLimits};
use conclave_model::TenantName;
use conclave_store::{RequestPreconditions, Store, request_retry};
use conclave_workdirs::Workdirs;
use futures::future::BoxFuture;
use http::HeaderMap;
use serde::Deserialize;

use crate::error::FileServerError;
use crate::resource_path::{ReadAccess, ResourceKind, ResourcePath};
use crate::visibility::VisibilityFilter;
pub use crate::visibility_cache::VisibilityCache;

/// Maximum size of an upload to the file server, in bytes.
const UPLOAD_BYTES_MAX: usize = 10 << 30;
/// Size and time limits for one upload.
const UPLOAD_BUDGET: UploadLimits = UploadLimits {
    max_bytes: UPLOAD_BYTES_MAX as u64,
    timeout: Duration::from_secs(4 * 3600),
};

/// Shared state of the file server. Cheap to clone.
#[derive(Clone)]
pub struct FileServer {
    /// The replicated file store.
    pub files: FileSync,
    /// The database, used to look up tenants and resource visibility.
    pub store: Store,
    /// Verifies passwords and tokens.
    pub authenticator: Authenticator,
    /// The local working directories of deployments, which running operations read and write.
    pub workdirs: Workdirs,
    /// Directory in which uploads are staged until they are complete.
    pub work_dir: PathBuf,
    /// Starts a check that returns whether a majority confirms the primary that this node uses.
    pub check_primary: Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>,
    pub visibility_cache: VisibilityCache,
}

/// Returns the file server's routes.
pub fn router(server: FileServer) -> Router {
    let methods = get(get::download)
        .put(write::put)
        .post(write::put)
        .delete(write::delete)
        .layer(DefaultBodyLimit::max(UPLOAD_BYTES_MAX));
    Router::new()
        .route("/resources/{*path}", methods)
        .route("/api/v3.1/file-server-auth", get(authorize_for_proxy))
        .with_state(server)
}

/// Authorizes a request on behalf of a reverse proxy that serves the files itself.
async fn authorize_for_proxy(
    State(server): State<FileServer>,
    Extension(client): Extension<SocketAddr>,
    headers: HeaderMap,
) -> Result<Json<serde_json::Value>, FileServerError> {
    let header_value = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let uri: http::Uri = header_value("x-original-uri")
        .and_then(|uri| uri.parse().ok())
        .unwrap_or_default();
    match header_value("x-original-method") {
        None | Some("GET" | "HEAD") => drop(server.authorize_read(encoded_path(&uri), &headers, client.ip()).await?),
        Some(_) => drop(
            server
                .authorize_write(encoded_path(&uri), &headers, client.ip())
                .await?,
        ),
    }
    Ok(Json(serde_json::json!({})))
}

/// Packing and unpacking an archive each occupy a thread, for as long as the client takes.
static ARCHIVE_SLOTS: LazyLock<TenantPool> = LazyLock::new(|| TenantPool::new(128, 16));

/// A read that the caller may make.
struct AuthorizedRead {
    target: ResourcePath,
    /// The entries that the caller may see at that path.
    filter: VisibilityFilter,
    /// The caller's first tenant, whose share of the archive slots the read uses.
    caller: String,
}

async fn archive_slot(tenant: &str) -> Result<TenantPermit, FileServerError> {
    let acquired = ARCHIVE_SLOTS.acquire(tenant).await.map_err(std::io::Error::other);
    acquired.map_err(FileServerError::system("wait for an archive slot"))
}

impl FileServer {
    /// Authenticates the caller. The same statement finds out whether the path's tenant exists.
    async fn authenticate(
        &self,
        target: &ResourcePath,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<(Principal, RequestPreconditions), FileServerError> {
        let tenant = target.tenant().map(TenantName::from);
        Ok(self
            .authenticator
            .authenticate_in(tenant.as_ref(), headers, client)
            .await?)
    }

    /// Authorizes a read.
    async fn authorize_read(
        &self,
        encoded_path: &str,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<AuthorizedRead, FileServerError> {
        let target = self.parse_path(encoded_path)?;
        if conclave_blueprint::builtin_types_at(&target.path.to_string()).is_none() {
            self.confirm_read().await?;
        }
        if target.read_access == ReadAccess::Public {
            return Ok(AuthorizedRead {
                target,
                filter: VisibilityFilter::allow_all(),
                caller: String::new(),
            });
        }
        // Retry while the database is unavailable. Cloudify's library does not retry, so a failover would otherwise
        // fail an operation that is downloading its script.
        let attempt = || async {
            let (principal, preconditions) = self.authenticate(&target, headers, client).await?;
            let filter = self.visibility_filter(&principal, preconditions, &target).await?;
            Ok((principal, filter))
        };
        let retry = request_retry(self.store.timeout());
        let (principal, filter) = retry.run(attempt, FileServerError::is_database_unavailable).await?;
        let first_tenant = principal.tenants().into_iter().next();
        let caller = first_tenant.map_or(principal.user.username.0, |tenant| tenant.0);
        Ok(AuthorizedRead { target, filter, caller })
    }

    /// Authorizes a write and returns the requested path.
    async fn authorize_write(
        &self,
        encoded_path: &str,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<ResourcePath, FileServerError> {
        let target = self.parse_path(encoded_path)?;
        let (principal, preconditions) = self.authenticate(&target, headers, client).await?;
        let Some(tenant) = target.writable_tenant() else {
            return Err(FileServerError::ReadOnly(target.path.to_string()));
        };
        let tenant = &tenant.into();
        self.visibility_filter(&principal, preconditions, &target).await?;
        principal.authorize(Permission::DeploymentUpdate, Some(tenant))?;
        // Operations load scripts, templates and modules from these files, so writing them amounts to running code.
        if !principal.is_execution_in(tenant) {
            principal.authorize(Permission::ExecutionOperationInputs, Some(tenant))?;
        }
        if self.store.is_distrusted() {
            return Err(conclave_store::StoreError::outdated().into());
        }
        if preconditions.is_restoring {
            return Err(FileServerError::Restoring);
        }
        Ok(target)
    }

    /// If the path belongs to a deployment with an operation running on this node, syncs the file store with that
    /// operation's working directory.
    async fn sync_with_operations(&self, target: &ResourcePath) {
        if let ReadAccess::Resource(ResourceKind::Deployments(tenant), Some(deployment)) = &target.read_access {
            self.workdirs.sync_resources(tenant, deployment).await;
        }
    }

    fn parse_path(&self, encoded_path: &str) -> Result<ResourcePath, FileServerError> {
        ResourcePath::parse(encoded_path).ok_or_else(|| FileServerError::NotFound(encoded_path.to_owned()))
    }
}

/// Returns the part of the request path after `/resources/`, still percent-encoded. File names are bytes and may not be
/// valid UTF-8 once decoded.
fn encoded_path(uri: &http::Uri) -> &str {
    let path = uri.path();
    path.strip_prefix("/resources/").unwrap_or(path)
}

/// Deserializes a boolean query parameter. Cloudify's library sends `True` and `yes`.
fn deserialize_flag<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let value = String::deserialize(deserializer)?.to_lowercase();
    match value.as_str() {
        "yes" | "true" | "1" => Ok(true),
        "no" | "false" | "0" | "" => Ok(false),
        _ => Err(serde::de::Error::custom(format!("{value:?} is not a boolean"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::deserialize_flag;

    #[test]
    fn flags_accept_the_spellings_that_clients_send() {
        assert_eq!(
            ["yes", "True", "no", ""].map(|value| deserialize_flag(json!(value)).unwrap()),
            [true, true, false, false]
        );
        assert!(deserialize_flag(json!("maybe")).is_err());
    }
}
