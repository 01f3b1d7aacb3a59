//! Serves a directory, either as a recursive listing with modification times or as an archive.

use std::collections::BTreeMap;
use std::io::{self, Write};

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use conclave_filesync::{Entry, FilePath, FileReader, FileSync, FileSyncError, Listing, Modified};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::TryStreamExt;
use http::header;
use tokio::runtime::Handle;
use tokio_util::io::{ReaderStream, SyncIoBridge};

use crate::FileServer;
use crate::error::FileServerError;
use crate::visibility::VisibilityFilter;

/// Buffer size of the pipe between the task that builds an archive and the response body.
const PIPE_BYTES: usize = 256 << 10;
/// Name of the index file inside an archive. Agents read it.
const INDEX_FILE_NAME: &str = ".cloudify-index.json";

/// Lists the files under a directory, with their relative paths and modification times.
pub(crate) fn list(
    server: &FileServer,
    dir: &FilePath,
    filter: &VisibilityFilter,
) -> Result<Response, FileServerError> {
    Ok(Json(index(dir, &list_recursively(&server.files, dir, filter)?)).into_response())
}

/// Returns the files under a directory as a gzipped tar that includes the index. The archive is built while it is sent.
pub(crate) async fn archive(
    server: &FileServer,
    dir: &FilePath,
    filter: &VisibilityFilter,
) -> Result<Response, FileServerError> {
    let listings = list_recursively(&server.files, dir, filter)?;
    let index = serde_json::to_vec(&index(dir, &listings)).map_err(|error| FileServerError::System {
        action: "write an archive's index",
        source: error.into(),
    })?;
    let (sink, source) = tokio::io::duplex(PIPE_BYTES);
    let (files, dir, handle) = (server.files.clone(), dir.clone(), Handle::current());
    // The task ends when the archive is complete, or when the client disconnects and the pipe closes.
    let _packing = tokio::task::spawn_blocking(move || {
        let sink = SyncIoBridge::new_with_handle(sink, handle.clone());
        if let Err(error) = pack(&files, &dir, &listings, &index, &handle, sink) {
            // A truncated archive fails to unpack, so the client notices the error.
            tracing::warn!(%dir, %error, "failed to finish a directory archive");
        }
    });
    let content_type = [(header::CONTENT_TYPE, "application/gzip")];
    Ok((content_type, Body::from_stream(ReaderStream::new(source))).into_response())
}

fn list_recursively(
    files: &FileSync,
    root: &FilePath,
    filter: &VisibilityFilter,
) -> Result<Vec<Listing>, FileServerError> {
    let mut found = Vec::new();
    let mut pending = vec![root.clone()];
    while let Some(dir) = pending.pop() {
        // A directory that was deleted in the meantime is treated as empty.
        let mut children = files.list(&dir).unwrap_or_default();
        children.retain(|child| dir != *root || filter.allows(&child.path));
        for child in children {
            match child.entry {
                Entry::Directory { .. } => pending.push(child.path),
                Entry::File(_) => found.push(child),
                Entry::Symlink { .. } => {}
            }
        }
    }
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
    files: &FileSync,
    dir: &FilePath,
    listings: &[Listing],
    index: &[u8],
    handle: &Handle,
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
    for file in listings {
        let reader = match handle.block_on(files.open(&file.path)) {
            Ok(reader) => reader,
            // The file was removed after it was listed.
            Err(FileSyncError::NotFound(_)) => continue,
            Err(error) => return Err(error.into()),
        };
        let mut tar_header = tar::Header::new_gnu();
        tar_header.set_size(reader.size());
        tar_header.set_mode(reader.mode());
        tar_header.set_mtime(u64::try_from(reader.modified().seconds).unwrap_or_default());
        let name = relative_path(dir, &file.path);
        archive
            .append_data(&mut tar_header, as_path(&name), blocking_reader(reader, handle))
            .map_err(failed())?;
    }
    let mut sink = archive.into_inner().and_then(GzEncoder::finish).map_err(failed())?;
    sink.flush().map_err(failed())
}

fn as_path(name: &[u8]) -> &std::path::Path {
    use std::os::unix::ffi::OsStrExt;
    std::path::Path::new(std::ffi::OsStr::from_bytes(name))
}

/// Returns a blocking reader for the contents of a file.
fn blocking_reader(reader: FileReader, handle: &Handle) -> impl io::Read {
    let chunks = Box::pin(reader.read_all().map_err(io::Error::other));
    SyncIoBridge::new_with_handle(tokio_util::io::StreamReader::new(chunks), handle.clone())
}
