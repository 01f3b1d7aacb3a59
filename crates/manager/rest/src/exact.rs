//! Whole numbers beyond 64 bits, which the record keeps as `{"$int": "18446744073709551616"}`: clients get the number.

use std::borrow::Cow;
use std::sync::LazyLock;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use regex::bytes::Regex;

// Within a text of JSON the quotes would be escaped.
#[expect(clippy::unwrap_used, reason = "the pattern stands here")]
static MARKED: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"\{"\$int": ?"(-?[1-9][0-9]*)"\}"#).unwrap());

/// Writes the numbers of a JSON answer out. Answers of other kinds, and those that are streamed, pass untouched.
pub(crate) async fn write_out(response: Response) -> Response {
    let kind = response.headers().get(CONTENT_TYPE);
    if kind.is_none_or(|kind| kind != "application/json") || response.body().size_hint().exact().is_none() {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    // A body whose size is known is in memory already.
    let body = match to_bytes(body, usize::MAX).await {
        Ok(bytes) => match MARKED.replace_all(&bytes, &b"$1"[..]) {
            Cow::Owned(exact) => {
                parts.headers.remove(CONTENT_LENGTH);
                Body::from(exact)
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
    async fn numbers_are_written_out_and_texts_stay() {
        let value = json!({"a": [{"$int": "-18446744073709551616"}], "b": {"$int": "x"}, "c": "{\"$int\":\"1\"}"});
        let answer = write_out(Json(value).into_response()).await;
        let text = to_bytes(answer.into_body(), usize::MAX).await.unwrap();
        let expected = r#"{"a":[-18446744073709551616],"b":{"$int":"x"},"c":"{\"$int\":\"1\"}"}"#;
        assert_eq!(text, expected);
    }
}
