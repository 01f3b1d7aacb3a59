//! The file server behind `/resources`, on 53333 and 443 (docs/reference/files.md#the-file-server): resource files for whoever may have them.
//!
//! A file is served from the version that the manifest names, whole or in ranges, and what this node lacks of it streams from a peer.
//! It knows paths, tenants and HTTP; what the files mean it does not know, nor how they come to be on every node.

mod conditional;
mod error;
mod folder;
mod get;
mod place;
mod sight;
mod write;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::get;
use axum::{Extension, Json, Router};
use conclave_auth::Authenticator;
use conclave_filesync::{Budget, FileSync};
use conclave_store::Store;
use conclave_workdirs::Workdirs;
use http::HeaderMap;
use serde::Deserialize;
use tokio::time::Instant;

use crate::error::FileServerError;
use crate::place::{Place, Readers, Things};
use crate::sight::Sight;

/// An upload through the file server, in bytes.
const UPLOAD_BYTES_MAX: usize = 10 << 30;
/// What one may cost.
const UPLOAD: Budget = Budget {
    bytes: UPLOAD_BYTES_MAX as u64,
    time: Duration::from_secs(4 * 3600),
};

/// What the file server is made of. Cheap to clone.
#[derive(Clone)]
pub struct FileServer {
    /// The files.
    pub files: FileSync,
    /// The record: which tenants there are, and who sees what.
    pub store: Store,
    /// Who is who.
    pub authenticator: Authenticator,
    /// The local copies of deployments' files, which running operations read and write.
    pub workdirs: Workdirs,
    /// Where uploads lie until they are whole.
    pub work_dir: PathBuf,
}

/// Its routes.
pub fn router(server: FileServer) -> Router {
    let methods = get(get::answer)
        .put(write::put)
        .post(write::put)
        .delete(write::delete)
        .layer(DefaultBodyLimit::max(UPLOAD_BYTES_MAX));
    Router::new()
        .route("/resources/{*path}", methods)
        .route("/api/v3.1/file-server-auth", get(for_proxy))
        .with_state(server)
}

/// Tells a proxy that serves files by itself whether to let a request through.
async fn for_proxy(
    State(server): State<FileServer>,
    Extension(from): Extension<SocketAddr>,
    headers: HeaderMap,
) -> Result<Json<serde_json::Value>, FileServerError> {
    let said = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let uri: http::Uri = said("x-original-uri")
        .and_then(|uri| uri.parse().ok())
        .unwrap_or_default();
    match said("x-original-method") {
        None | Some("GET" | "HEAD") => drop(server.readable(encoded(&uri), &headers, from.ip()).await?),
        Some(_) => drop(server.writable(encoded(&uri), &headers, from.ip()).await?),
    }
    Ok(Json(serde_json::json!({})))
}

const PAUSE: Duration = Duration::from_millis(50);

impl FileServer {
    /// The place that a request names, and what the caller sees there.
    async fn readable(
        &self,
        encoded: &str,
        headers: &HeaderMap,
        from: IpAddr,
    ) -> Result<(Place, Sight), FileServerError> {
        let place = self.place(encoded)?;
        if place.readers == Readers::Anybody {
            return Ok((place, Sight::whole()));
        }
        // Cloudify's library does not ask again: a failover would fail the operation that wants its script.
        let end = Instant::now() + self.store.patience();
        loop {
            let look = async {
                self.sight(&self.authenticator.authenticate(headers, from).await?, &place)
                    .await
            };
            match look.await {
                Err(error) if error.is_interrupted() && Instant::now() < end => tokio::time::sleep(PAUSE).await,
                sight => return Ok((place, sight?)),
            }
        }
    }

    /// The place that a request names, if the caller may write it.
    async fn writable(&self, encoded: &str, headers: &HeaderMap, from: IpAddr) -> Result<Place, FileServerError> {
        let place = self.place(encoded)?;
        let principal = self.authenticator.authenticate(headers, from).await?;
        let Some(tenant) = place.writable_in() else {
            return Err(FileServerError::ReadOnly(place.path.to_string()));
        };
        self.sight(&principal, &place).await?;
        principal.authorize("deployment_update", Some(tenant))?;
        if self.store.is_restoring().await? {
            return Err(FileServerError::Restoring);
        }
        Ok(place)
    }

    /// Makes the store agree with the directory of an operation that is running on this node, if the place is in one.
    async fn sync_with_operations(&self, place: &Place) {
        if let Readers::Of(Things::Deployments(tenant), Some(deployment)) = &place.readers {
            self.workdirs.sync_resources(tenant, deployment).await;
        }
    }

    fn place(&self, encoded: &str) -> Result<Place, FileServerError> {
        Place::of(encoded).ok_or_else(|| FileServerError::NotFound(encoded.to_owned()))
    }
}

/// What follows `/resources/` in a request, as it was sent: names are bytes, and need not be UTF-8 when they are decoded.
fn encoded(uri: &http::Uri) -> &str {
    let path = uri.path();
    path.strip_prefix("/resources/").unwrap_or(path)
}

/// A flag of a query: Cloudify's library writes `True` and `yes`.
fn flag<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let said = String::deserialize(deserializer)?.to_lowercase();
    match said.as_str() {
        "yes" | "true" | "1" => Ok(true),
        "no" | "false" | "0" | "" => Ok(false),
        _ => Err(serde::de::Error::custom(format!("{said:?} is not a boolean"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::flag;

    #[test]
    fn flags_are_read_as_clients_write_them() {
        assert_eq!(
            ["yes", "True", "no", ""].map(|said| flag(json!(said)).unwrap()),
            [true, true, false, false]
        );
        assert!(flag(json!("maybe")).is_err());
    }
}
