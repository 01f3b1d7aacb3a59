//! Withholds responses that may come from a deposed primary (docs/reference/rest-api.md#reads).

use axum::response::{IntoResponse, Response};
use conclave_services::{ClusterView, Error};
use conclave_store::StoreError;

use crate::error::Rejection;

/// The responses of a route for which the node must confirm its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confirmation {
    /// The route only reads.
    AllResponses,
    /// The route writes. A deposed primary cannot commit, but its old rows can cause a rejection.
    Rejections,
    /// The route describes this node, which must also work while the cluster fails.
    Never,
}

/// Returns the response, or 503 if it may lack a write that was acknowledged before the request arrived.
pub(crate) async fn withhold_stale(
    cluster: &dyn ClusterView,
    confirmation: Confirmation,
    respond: impl Future<Output = Response>,
) -> Response {
    if confirmation == Confirmation::Never {
        return respond.await;
    }
    let is_current = cluster.check_primary();
    let response = respond.await;
    let status = response.status();
    let is_rejection = status.is_client_error();
    let is_read = confirmation == Confirmation::AllResponses && !status.is_server_error();
    if !(is_rejection || is_read) || is_current.await {
        return response;
    }
    let reason = "this node cannot confirm that it uses the current primary".to_owned();
    Rejection(Error::from(StoreError::Unavailable(reason))).into_response()
}
