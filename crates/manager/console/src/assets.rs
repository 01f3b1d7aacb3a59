//! Static assets. Their URLs contain a content hash, so browsers can cache them indefinitely.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};

use crate::Console;

macro_rules! assets {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../web/", $name)))),*] };
}

const FILES: &[(&str, &str)] = &assets![
    "style.css",
    "icon.svg",
    "console.js",
    "controls.js",
    "derived.js",
    "dom.js",
    "draft.js",
    "keyboard.js",
    "live.js",
    "move.js",
    "notices.js",
    "page.js",
    "patch.js",
    "selection.js",
    "submit.js",
    "times.js"
];

static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hash = blake3::Hasher::new();
    for (_, text) in FILES {
        hash.update(text.as_bytes());
    }
    hash.finalize().to_hex()[..16].to_owned()
});

/// Returns the versioned URL of an asset.
pub(crate) fn url(name: &str) -> String {
    format!("/console/assets/{}/{name}", *VERSION)
}

/// Returns the URLs of all scripts, which a page preloads so that their imports do not wait for each other.
pub(crate) fn script_urls() -> impl Iterator<Item = String> {
    FILES
        .iter()
        .filter(|(name, _)| name.ends_with(".js"))
        .map(|(name, _)| url(name))
}

pub(crate) fn routes() -> Router<Console> {
    Router::new().route("/console/assets/{version}/{name}", get(serve_asset))
}

/// Serves an asset. During a rolling upgrade, a page may request another version's asset. It then receives this node's
/// version, with caching disabled.
async fn serve_asset(Path((version, name)): Path<(String, String)>) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        _ => "image/svg+xml",
    };
    let cache_control = if version == *VERSION {
        "public, max-age=31536000, immutable"
    } else {
        "no-store"
    };
    (
        [
            (header::CONTENT_TYPE, content_type),
            (header::CACHE_CONTROL, cache_control),
        ],
        *text,
    )
        .into_response()
}
