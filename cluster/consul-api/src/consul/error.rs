//! Error responses of the Consul API. Clients match on the start of the messages (docs/reference/consul.md#errors), so
//! they never get a prefix.

use axum::response::{IntoResponse, Response};
use conclave_cluster_state::consul::ConsulRejection;
use http::{HeaderValue, StatusCode, header};

use crate::client_queue::QueueFull;
use crate::read_barrier::NotConfirmed;

/// Maximum body size for a key's value or a registration.
pub(super) const MAX_BODY_BYTES: usize = 524_288;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("{0}")]
    BadRequest(String),
    #[error("Permission denied")]
    PermissionDenied,
    #[error("ACL not found")]
    UnknownToken,
    #[error("ACL support disabled")]
    AclDisabled,
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    NotFound(String),
    #[error(
        "Request body({0} bytes) too large, max size: {1} bytes. See \
         https://www.consul.io/docs/agent/options.html#kv_max_value_size."
    )]
    BodyTooLarge(u64, usize),
    #[error("Transaction contains too many operations ({0} > {1})")]
    TxnTooLong(usize, usize),
    #[error("rate limit exceeded, try again later: too many requests are waiting on this node")]
    Overloaded(#[from] QueueFull),
    #[error("No path to datacenter")]
    OtherDatacenter,
    #[error("No cluster leader")]
    NoLeader,
    #[error(transparent)]
    Rejected(#[from] ConsulRejection),
    #[error("{0}")]
    Failed(String),
}

impl ApiError {
    fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::AclDisabled => StatusCode::UNAUTHORIZED,
            Self::PermissionDenied | Self::UnknownToken | Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::BodyTooLarge(..) | Self::TxnTooLong(..) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Overloaded(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::OtherDatacenter | Self::NoLeader | Self::Rejected(_) | Self::Failed(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

impl From<NotConfirmed> for ApiError {
    fn from(_: NotConfirmed) -> Self {
        Self::NoLeader
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let text = HeaderValue::from_static("text/plain; charset=utf-8");
        (self.status(), [(header::CONTENT_TYPE, text)], self.to_string()).into_response()
    }
}
