//! Turns errors into the responses that clients expect (docs/reference/rest-api.md#errors).

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_model::{ErrorBody, ErrorCode};
use conclave_services::Error;

use crate::request_memory::MemoryBusy;
use crate::retry::DatabaseUnavailable;

/// Marks the response to a request that was rejected because this node has too many others.
#[derive(Debug, Clone, Copy)]
pub struct Overloaded;

/// Marks the response of a health check. Its status 500 reports the health, and is no internal error.
#[derive(Debug, Clone, Copy)]
pub struct HealthVerdict;

/// Returns the response to a request whose handler has panicked.
pub fn panic_response() -> Response {
    Rejection(Error::internal("the request's handler has panicked")).into_response()
}

/// An error that is about to be sent.
#[derive(Debug)]
pub(crate) struct Rejection(pub(crate) Error);

impl<E: Into<Error>> From<E> for Rejection {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

/// Errors are logged here, inside the request's span.
impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let Self(error) = self;
        if error.code == ErrorCode::Internal {
            tracing::error!(
                error = error.message,
                cause = error.cause,
                "request failed; this is a bug"
            );
        } else if error.cause.is_some() {
            tracing::warn!(error = error.message, cause = error.cause, "request failed");
        } else {
            tracing::debug!(error = error.message, code = %error.code, "request rejected");
        }
        let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let body = ErrorBody {
            message: error.message,
            error_code: error.code,
            server_traceback: None,
            details: *error.details,
        };
        let mut response = (status, Json(body)).into_response();
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, 1.into());
        }
        if error.is_overloaded {
            response.extensions_mut().insert(Overloaded);
        }
        if error.is_memory_busy {
            response.extensions_mut().insert(MemoryBusy);
        }
        if error.is_database_unavailable {
            response.extensions_mut().insert(DatabaseUnavailable);
        }
        response
    }
}

/// Converts the plain-text rejections of axum's extractors to JSON, because clients cannot parse plain text.
pub(crate) async fn convert_to_json(response: Response) -> Response {
    let status = response.status();
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if !status.is_client_error()
        || content_type.is_none_or(|content_type| !content_type.as_bytes().starts_with(b"text/plain"))
    {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), 64 << 10)
        .await
        .unwrap_or_default();
    Rejection(Error::bad_request(String::from_utf8_lossy(&text))).into_response()
}
