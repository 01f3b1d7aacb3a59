//! Static assets. Their URLs contain a content hash, so browsers can cache them indefinitely.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};

use crate::Console;

const FILES: [(&str, &str, &str); 3] = [
    ("style.css", "text/css; charset=utf-8", include_str!("../web/style.css")),
    (
        "console.js",
        "text/javascript; charset=utf-8",
        include_str!("../web/console.js"),
    ),
    ("icon.svg", "image/svg+xml", include_str!("../web/icon.svg")),
];

static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hash = blake3::Hasher::new();
    for (_, _, text) in FILES {
        hash.update(text.as_bytes());
    }
    hash.finalize().to_hex()[..16].to_owned()
});

/// Returns the versioned URL of an asset.
pub(crate) fn url(name: &str) -> String {
    format!("/console/assets/{}/{name}", *VERSION)
}

pub(crate) fn routes() -> Router<Console> {
    Router::new().route("/console/assets/{version}/{name}", get(serve_asset))
}

/// Serves an asset. During a rolling upgrade, a page may request another version's asset. It then receives this node's
/// version, with caching disabled.
async fn serve_asset(Path((version, name)): Path<(String, String)>) -> Response {
    let Some((_, content_type, text)) = FILES.iter().find(|(known, _, _)| *known == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let cache_control = if version == *VERSION {
        "public, max-age=31536000, immutable"
    } else {
        "no-store"
    };
    (
        [
            (header::CONTENT_TYPE, *content_type),
            (header::CACHE_CONTROL, cache_control),
        ],
        *text,
    )
        .into_response()
}
