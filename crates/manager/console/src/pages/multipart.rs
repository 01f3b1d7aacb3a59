//! Reads the fields of forms that upload files.

use axum::body::Body;
use axum::extract::multipart::{Field, MultipartError};
use bytes::Bytes;
use conclave_net::ReadAhead;
use futures::stream;
use http::{Method, StatusCode};
use tokio::sync::mpsc;

use crate::api::ApiError;
use crate::visitor::Visitor;

/// Maximum length of a text field.
const TEXT_BYTES_MAX: usize = 4096;

pub(super) fn multipart_error(error: MultipartError) -> ApiError {
    ApiError::new(error.status(), error.body_text())
}

pub(super) async fn read_text_field(field: Field<'_>) -> Result<String, ApiError> {
    Ok(
        String::from_utf8_lossy(&read_field(field, 0, TEXT_BYTES_MAX, "A text field is too long.", None).await?)
            .into_owned(),
    )
}

/// Reads a field into memory. Fails with `error_message` if the field and the `buffered` bytes together exceed
/// `max_bytes`.
pub(super) async fn read_field(
    mut field: Field<'_>,
    buffered: usize,
    max_bytes: usize,
    error_message: &str,
    read_ahead: Option<&ReadAhead>,
) -> Result<Vec<u8>, ApiError> {
    let mut bytes = Vec::new();
    while buffered + bytes.len() <= max_bytes {
        let Some(part) = field.chunk().await.map_err(multipart_error)? else {
            return Ok(bytes);
        };
        bytes.extend(part);
        read_ahead.inspect(|read_ahead| read_ahead.progress());
    }
    Err(ApiError::new(StatusCode::BAD_REQUEST, error_message))
}

pub(super) async fn stream_to_api(
    visitor: &Visitor,
    (method, path): (Method, &str),
    mut field: Field<'_>,
    read_ahead: &ReadAhead,
) -> Result<(), ApiError> {
    let (sender, receiver) = mpsc::channel::<Result<Bytes, MultipartError>>(1);
    let reading = async move {
        while let Some(part) = field.chunk().await.transpose() {
            read_ahead.progress();
            let is_error = part.is_err();
            // Browsers do not read the response until they have sent the entire request, so the upload is drained even
            // if the API rejects it early.
            drop(sender.send(part).await);
            if is_error {
                break;
            }
        }
    };
    let parts = stream::unfold(receiver, |mut receiver| async move {
        Some((receiver.recv().await?, receiver))
    });
    let (stored, ()) = tokio::join!(visitor.api.upload(method, path, Body::from_stream(parts)), reading);
    stored
}
