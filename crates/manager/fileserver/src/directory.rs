//! Serves a directory, either as a recursive listing with modification times or as an archive.

use std::collections::BTreeMap;
use std::io::Write;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use conclave_filesync::{FilePath, Listing, Modified};
use conclave_workdirs::ResourceTree;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header;
use tokio_util::io::{ReaderStream, SyncIoBridge};

use crate::FileServer;
use crate::error::FileServerError;
use crate::visibility::VisibilityFilter;

/// Buffer size of the pipe between the task that builds an archive and the response body.
const PIPE_BYTES: usize = 256 << 10;
/// Name of the index file inside an archive. Agents read it.
const INDEX_FILE_NAME: &str = ".cloudify-index.json";

/// Lists the files under a directory, with their relative paths and modification times.
pub(crate) async fn list(
    server: &FileServer,
    dir: &FilePath,
    filter: &VisibilityFilter,
) -> Result<Response, FileServerError> {
    Ok(Json(index(dir, &list_recursively(server, dir, filter).await?)).into_response())
}

/// Returns the files under a directory as a gzipped tar that includes the index. The archive is built while it is sent.
pub(crate) async fn archive(
    server: &FileServer,
    dir: &FilePath,
    filter: &VisibilityFilter,
    caller: &str,
) -> Result<Response, FileServerError> {
    let slot = crate::archive_slot(caller).await?;
    let listings = list_recursively(server, dir, filter).await?;
    let index = serde_json::to_vec(&index(dir, &listings)).map_err(|error| FileServerError::System {
        action: "write an archive's index",
        source: error.into(),
    })?;
    let (sink, source) = tokio::io::duplex(PIPE_BYTES);
    let files = server.workdirs.tree().clone();
    let dir = dir.clone();
    // The task ends when the archive is complete, or when the client disconnects and the pipe closes.
    let _packing = tokio::task::spawn_blocking(move || {
        let _slot = slot;
        let sink = SyncIoBridge::new(sink);
        if let Err(error) = pack(&files, &dir, &listings, &index, sink) {
            // A truncated archive fails to unpack, so the client notices the error.
            tracing::warn!(%dir, %error, "failed to finish a directory archive");
        }
    });
    let content_type = [(header::CONTENT_TYPE, "application/gzip")];
    Ok((content_type, Body::from_stream(ReaderStream::new(source))).into_response())
}

async fn list_recursively(
    server: &FileServer,
    root: &FilePath,
    filter: &VisibilityFilter,
) -> Result<Vec<Listing>, FileServerError> {
    let mut found = server
        .workdirs
        .tree()
        .descendants(root, |child| filter.allows(child))
        .await?;
    found.retain(|listing| listing.entry.file().is_some());
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

/// Returns the path of a file relative to a directory that contains it. The index shows bytes that are not valid UTF-8
/// as replacement characters.
fn relative_path(dir: &FilePath, file: &FilePath) -> Vec<u8> {
    let rest = file.as_bytes().get(dir.as_bytes().len() + 1..);
    rest.unwrap_or_default().to_vec()
}

fn index(dir: &FilePath, files: &[Listing]) -> BTreeMap<String, String> {
    let line = |file: &Listing| {
        let name = String::from_utf8_lossy(&relative_path(dir, &file.path)).into_owned();
        let modified = file.entry.file().map(|file| file.modified).unwrap_or_default();
        (name, format_time(modified))
    };
    files.iter().map(line).collect()
}

/// Formats a time as ISO 8601 with a UTC offset.
fn format_time(modified: Modified) -> String {
    let nanoseconds = i32::try_from(modified.nanoseconds).unwrap_or_default();
    let time = jiff::Timestamp::new(modified.seconds, nanoseconds).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
    time.to_zoned(jiff::tz::TimeZone::UTC)
        .strftime("%Y-%m-%dT%H:%M:%S%.f%:z")
        .to_string()
}

fn pack(
    files: &ResourceTree,
    dir: &FilePath,
    listings: &[Listing],
    index: &[u8],
    sink: impl Write,
) -> Result<(), FileServerError> {
    let failed = || FileServerError::system("pack an archive");
    let mut archive = tar::Builder::new(GzEncoder::new(sink, Compression::fast()));
    let mut tar_header = tar::Header::new_gnu();
    tar_header.set_size(index.len() as u64);
    tar_header.set_mode(0o644);
    archive
        .append_data(&mut tar_header, INDEX_FILE_NAME, index)
        .map_err(failed())?;
    files.read_each(listings, |listing, file, content| {
        let mut tar_header = tar::Header::new_gnu();
        tar_header.set_size(file.size);
        tar_header.set_mode(file.mode);
        tar_header.set_mtime(u64::try_from(file.modified.seconds).unwrap_or_default());
        let name = relative_path(dir, &listing.path);
        archive
            .append_data(&mut tar_header, as_path(&name), content)
            .map_err(failed())
    })?;
    let mut sink = archive.into_inner().and_then(GzEncoder::finish).map_err(failed())?;
    sink.flush().map_err(failed())
}

fn as_path(name: &[u8]) -> &std::path::Path {
    use std::os::unix::ffi::OsStrExt;
    std::path::Path::new(std::ffi::OsStr::from_bytes(name))
}
