//! Integers larger than 64 bits. The database stores them as `{"$int": "18446744073709551616"}`, and clients receive
//! the plain number.

use std::borrow::Cow;
use std::sync::LazyLock;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use regex::bytes::Regex;

// The pattern cannot match inside a JSON string, because the quotes would be escaped there.
#[expect(clippy::unwrap_used, reason = "the pattern is a constant")]
static TAGGED_INTEGER: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"\{"\$int": ?"(-?[1-9][0-9]*)"\}"#).unwrap());

/// Replaces tagged big integers in a JSON response with plain numbers. Other content types and streamed responses are
/// unchanged.
pub(crate) async fn expand_big_integers(response: Response) -> Response {
    let content_type = response.headers().get(CONTENT_TYPE);
    if content_type.is_none_or(|content_type| content_type != "application/json")
        || response.body().size_hint().exact().is_none()
    {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    // A body with a known size is already in memory.
    let body = match to_bytes(body, usize::MAX).await {
        Ok(bytes) => match TAGGED_INTEGER.replace_all(&bytes, &b"$1"[..]) {
            Cow::Owned(expanded) => {
                parts.headers.remove(CONTENT_LENGTH);
                Body::from(expanded)
            }
            Cow::Borrowed(_) => Body::from(bytes),
        },
        Err(error) => Body::from_stream(futures::stream::once(async { Err::<Vec<u8>, _>(error) })),
    };
    Response::from_parts(parts, body)
}

#[cfg(test)]
mod tests {
    use axum::Json;
    use axum::response::IntoResponse;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn tagged_integers_are_expanded_and_strings_are_unchanged() {
        let value = json!({"a": [{"$int": "-18446744073709551616"}], "b": {"$int": "x"}, "c": "{\"$int\":\"1\"}"});
        let response = expand_big_integers(Json(value).into_response()).await;
        let text = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let expected = r#"{"a":[-18446744073709551616],"b":{"$int":"x"},"c":"{\"$int\":\"1\"}"}"#;
        assert_eq!(text, expected);
    }
}
