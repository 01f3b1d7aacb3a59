//! Handles downloads.

use std::net::SocketAddr;
use std::ops::Range;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use conclave_filesync::{Entry, FilePath, FileReader, Listing, Namespace};
use futures::TryStreamExt;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use serde::Deserialize;

use crate::conditional::{ConditionalOutcome, FileVersion, evaluate_conditions, http_time};
use crate::error::FileServerError;
use crate::resource_path::ResourcePath;
use crate::{FileServer, directory, encoded_path};

/// Maximum number of symbolic links to follow when resolving a path.
const LINKS_MAX: usize = 8;

#[derive(Deserialize)]
pub(crate) struct DownloadParams {
    /// Whether to return a directory as an archive.
    #[serde(default, deserialize_with = "crate::deserialize_flag")]
    archive: bool,
}

/// Handles GET and HEAD.
pub(crate) async fn download(
    State(server): State<FileServer>,
    Query(params): Query<DownloadParams>,
    Extension(client): Extension<SocketAddr>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, FileServerError> {
    let crate::AuthorizedRead { target, filter, caller } =
        server.authorize_read(encoded_path(&uri), &headers, client.ip()).await?;
    if let Some(types) = conclave_blueprint::builtin_types_at(&target.path.to_string()) {
        return Ok(([(header::CONTENT_TYPE, "text/yaml")], types).into_response());
    }
    server.sync_with_operations(&target).await;
    let missing = || FileServerError::NotFound(target.path.to_string());
    // Agents request a deployment's directory before it contains any files.
    let empty = || {
        target.is_deployment_root().then(|| Listing {
            path: target.path.clone(),
            entry: Entry::Directory { mode: 0o755 },
            version: 0,
        })
    };
    let found = resolve(&server, &target)
        .await?
        .or_else(|| empty().filter(|_| filter.exists_in_database))
        .ok_or_else(missing)?;
    match (&found.entry, target.is_dir) {
        (Entry::Directory { .. }, true) if params.archive => {
            directory::archive(&server, &found.path, &filter, &caller).await
        }
        (Entry::Directory { .. }, true) => directory::list(&server, &found.path, &filter).await,
        // `ctx.download_directory` asks for the index without a trailing slash.
        (Entry::Directory { .. }, false) => {
            let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
            Ok(Redirect::temporary(&format!("{}/{query}", uri.path())).into_response())
        }
        (Entry::File(_), false) => {
            let reader = server.workdirs.tree().open_listed(&found).await?;
            Ok(file_response(&found.path, reader, &headers))
        }
        _ => Err(missing()),
    }
}

/// Resolves a path, following symbolic links. A link is only followed if its target has the same access rule, so that
/// it cannot expose files that the caller may not read.
async fn resolve(server: &FileServer, requested: &ResourcePath) -> Result<Option<Listing>, FileServerError> {
    let mut path = requested.path.clone();
    for _ in 0..LINKS_MAX {
        let found = server.workdirs.tree().entry(&path).await?;
        let Some(Entry::Symlink { target }) = found.as_ref().map(|found| &found.entry) else {
            return Ok(found);
        };
        let linked = resolve_link(&path, target.as_bytes()).and_then(|path| ResourcePath::from_path(path, false));
        match linked {
            Some(linked) if linked.read_access == requested.read_access => path = linked.path,
            _ => break,
        }
    }
    Ok(None)
}

/// Resolves a link's target lexically, relative to the directory of the link.
fn resolve_link(link: &FilePath, target: &[u8]) -> Option<FilePath> {
    let mut parts: Vec<&[u8]> = link.as_bytes().split(|byte| *byte == b'/').collect();
    parts.pop();
    for part in target.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()?),
            name => parts.push(name),
        }
    }
    FilePath::new(parts.join(&b'/')).ok()
}

/// Builds the response for a file, honouring conditional and range headers.
fn file_response(path: &FilePath, reader: FileReader, headers: &HeaderMap) -> Response {
    let version = FileVersion {
        etag: format!("\"{}\"", reader.content()),
        modified: http_time(reader.modified().seconds),
        size: reader.size(),
    };
    let (status, range) = match evaluate_conditions(headers, &version) {
        ConditionalOutcome::Full => (StatusCode::OK, Some(0..version.size)),
        ConditionalOutcome::Partial(range) => (StatusCode::PARTIAL_CONTENT, Some(range)),
        ConditionalOutcome::NotModified => (StatusCode::NOT_MODIFIED, None),
        ConditionalOutcome::PreconditionFailed => (StatusCode::PRECONDITION_FAILED, None),
        ConditionalOutcome::RangeNotSatisfiable => (StatusCode::RANGE_NOT_SATISFIABLE, None),
    };
    let mut response = match &range {
        Some(range) => body(path, &reader, range).into_response(),
        None => ().into_response(),
    };
    *response.status_mut() = status;
    let headers = response.headers_mut();
    let mut set_header = |name, value: String| {
        // These values contain only printable ASCII, so the conversion does not fail.
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(name, value);
        }
    };
    set_header(header::ETAG, version.etag.clone());
    set_header(header::LAST_MODIFIED, httpdate::fmt_http_date(version.modified));
    set_header(header::ACCEPT_RANGES, "bytes".into());
    // Browsers must not treat user content as a page of the API. The sandbox policy blocks scripts and gives the
    // content an opaque origin.
    set_header(header::CONTENT_SECURITY_POLICY, "sandbox".into());
    set_header(header::X_CONTENT_TYPE_OPTIONS, "nosniff".into());
    match (status, range) {
        (StatusCode::PARTIAL_CONTENT, Some(Range { start, end })) => {
            set_header(
                header::CONTENT_RANGE,
                format!("bytes {start}-{}/{}", end - 1, version.size),
            );
            set_header(header::CONTENT_LENGTH, (end - start).to_string());
            set_header(header::CONTENT_TYPE, content_type(path));
        }
        (_, Some(range)) => {
            set_header(header::CONTENT_LENGTH, (range.end - range.start).to_string());
            set_header(header::CONTENT_TYPE, content_type(path));
        }
        (StatusCode::RANGE_NOT_SATISFIABLE, None) => {
            set_header(header::CONTENT_RANGE, format!("bytes */{}", version.size))
        }
        _ => {}
    }
    response
}

/// Guesses the content type from the file name. The contents are not inspected.
fn content_type(path: &FilePath) -> String {
    let name = String::from_utf8_lossy(path.name()).into_owned();
    mime_guess::from_path(name).first_or_octet_stream().to_string()
}

/// Streams a byte range, verifying each chunk. If a chunk is unavailable, the connection is aborted, so the client
/// notices that the download is incomplete.
fn body(path: &FilePath, reader: &FileReader, range: &Range<u64>) -> Body {
    let path = path.clone();
    let chunks = reader.read_range(range.start, range.end - range.start);
    Body::from_stream(chunks.inspect_err(move |error| tracing::warn!(%path, %error, "a download was interrupted")))
}
