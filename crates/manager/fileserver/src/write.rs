//! Handles uploads and deletions of deployment files, for workers that have no access to the replicated directory
//! (docs/reference/rest-api.md#the-file-server).

use std::collections::HashMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use axum::extract::{FromRequest, Multipart, Query, Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use conclave_archive::Limits;
use conclave_auth::{TenantPermit, TenantPool};
use conclave_filesync::{Expected, FilePath, Modified, Namespace, NewFile};
use conclave_runtime::{TempWorkDir, run_blocking};
use http::{HeaderMap, Uri, header};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::FileServerError;
use crate::{FileServer, ResourcePath, UPLOAD_BUDGET, encoded_path};

const FILE_MODE: u32 = 0o644;

#[derive(Deserialize)]
pub(crate) struct UploadParams {
    /// Whether the body is an archive whose contents are extracted under the path in a single change.
    #[serde(default, deserialize_with = "crate::deserialize_flag")]
    extract: bool,
}

/// A completely received upload.
struct Upload {
    dir: TempWorkDir,
    file: PathBuf,
    modified: Option<Modified>,
}

/// Stores the body as a file, or extracts it if it is an archive.
pub(crate) async fn put(
    State(server): State<FileServer>,
    Query(params): Query<UploadParams>,
    Extension(client): Extension<SocketAddr>,
    uri: Uri,
    headers: HeaderMap,
    request: Request,
) -> Result<Json<Value>, FileServerError> {
    let target = server
        .authorize_write(encoded_path(&uri), &headers, client.ip())
        .await?;
    if target.is_deployment_root() && !params.extract {
        return Err(FileServerError::ReadOnly(target.path.to_string()));
    }
    let upload = receive(&server, &headers, request).await?;
    server.sync_with_operations(&target).await;
    if params.extract {
        let _slot = crate::archive_slot(target.writable_tenant().unwrap_or_default()).await?;
        let root = target.path.clone();
        let unpacking = run_blocking(move || -> Result<_, FileServerError> {
            let files = unpack_upload(&upload, &root)?;
            let mut sizes = HashMap::new();
            for (path, file) in &files {
                let metadata = file
                    .symlink_metadata()
                    .map_err(FileServerError::system("read an unpacked upload"))?;
                sizes.insert(path.clone(), metadata.len());
            }
            Ok((upload, files, sizes))
        });
        // `upload` keeps the temporary directory alive until its files have been stored.
        let (upload, files, sizes) = unpacking.await?;
        let store = async {
            let _turn = admit_early_upload(&server, &target, sizes).await?;
            Ok::<_, FileServerError>(server.workdirs.tree().put_local(&target.path, files).await?)
        };
        let stored = store.await;
        // Removing thousands of files takes seconds, so it runs on the blocking pool.
        run_blocking(move || -> Result<_, FileServerError> {
            drop(upload);
            Ok(())
        })
        .await?;
        stored?;
    } else {
        let failed = || FileServerError::system("read an upload");
        let file = File::open(&upload.file).map_err(failed())?;
        let bytes = file.metadata().map_err(failed())?.len();
        server.files.wait_for_file_space(bytes).await?;
        let _turn = admit_early_upload(&server, &target, HashMap::from([(target.path.clone(), bytes)])).await?;
        let modified = upload
            .modified
            .unwrap_or_else(|| modified_at(conclave_runtime::clock::now()));
        let file = NewFile {
            content: Box::new(file),
            mode: FILE_MODE,
            modified,
        };
        server
            .workdirs
            .tree()
            .put(&target.path, file, Expected::Anything)
            .await?;
    }
    server.sync_with_operations(&target).await;
    // Cloudify's library parses the response as JSON.
    Ok(Json(json!({})))
}

/// Checks the quota for the files of deployments that do not exist yet. The tenant's other such uploads wait until the
/// result is dropped, so that they count these files.
async fn admit_early_upload(
    server: &FileServer,
    target: &ResourcePath,
    sizes: HashMap<FilePath, u64>,
) -> Result<Option<TenantPermit>, FileServerError> {
    static TURNS: LazyLock<TenantPool> = LazyLock::new(|| TenantPool::new(16, 1));
    let tree = server.workdirs.tree();
    if !tree.is_before_deployment(&target.path).await? {
        return Ok(None);
    }
    let turn = TURNS.acquire(target.writable_tenant().unwrap_or_default()).await;
    let turn = turn
        .map_err(std::io::Error::other)
        .map_err(FileServerError::system("wait for another upload"))?;
    tree.check_early_upload(&target.path, sizes)?;
    Ok(Some(turn))
}

/// Removes a file, or a directory with all of its contents.
pub(crate) async fn delete(
    State(server): State<FileServer>,
    Extension(client): Extension<SocketAddr>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, FileServerError> {
    let target = server
        .authorize_write(encoded_path(&uri), &headers, client.ip())
        .await?;
    if target.is_deployment_root() {
        return Err(FileServerError::ReadOnly(target.path.to_string()));
    }
    server.sync_with_operations(&target).await;
    if server.workdirs.tree().entry(&target.path).await?.is_none() {
        return Err(FileServerError::NotFound(target.path.to_string()));
    }
    server.workdirs.tree().remove(&target.path, Expected::Anything).await?;
    server.sync_with_operations(&target).await;
    Ok(StatusCode::NO_CONTENT)
}

/// Receives the complete body into a local temporary file, so that an interrupted upload changes nothing. The upload is
/// rejected up front if there is not enough free space.
async fn receive(server: &FileServer, headers: &HeaderMap, request: Request) -> Result<Upload, FileServerError> {
    server.files.wait_for_upload_space(content_length(headers)).await?;
    let dir =
        TempWorkDir::new(&server.work_dir).map_err(FileServerError::system("create a directory for an upload"))?;
    let file = dir.path().join("upload");
    let mut modified = None;
    let is_multipart = headers
        .get(header::CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok())
        .is_some_and(|kind| kind.starts_with("multipart/form-data"));
    if is_multipart {
        let (request, read_ahead) = conclave_net::ReadAhead::limit(request);
        let mut parts = Multipart::from_request(request, &()).await.map_err(bad_upload)?;
        let mut has_file = false;
        while let Some(part) = parts.next_field().await.map_err(bad_upload)? {
            match part.name() {
                Some("file") => {
                    server
                        .files
                        .receive(
                            futures::StreamExt::inspect(part, |_| read_ahead.progress()),
                            &file,
                            UPLOAD_BUDGET,
                        )
                        .await?;
                    has_file = true;
                }
                Some("mtime") => modified = Some(parse_mtime(&part.text().await.map_err(bad_upload)?)?),
                _ => {}
            }
        }
        if !has_file {
            return Err(FileServerError::BadUpload("the form has no part named `file`".into()));
        }
    } else {
        let body = request.into_body().into_data_stream();
        server.files.receive(body, &file, UPLOAD_BUDGET).await?;
    }
    Ok(Upload { dir, file, modified })
}

/// Returns the `Content-Length`, or 0 if it is absent. A body without a length is checked while it is received.
fn content_length(headers: &HeaderMap) -> u64 {
    let length = headers.get(header::CONTENT_LENGTH);
    length
        .and_then(|length| length.to_str().ok()?.parse().ok())
        .unwrap_or_default()
}

fn bad_upload(error: impl std::fmt::Display) -> FileServerError {
    FileServerError::BadUpload(error.to_string())
}

/// Parses a modification time as agents send it: Unix seconds or ISO 8601.
fn parse_mtime(text: &str) -> Result<Modified, FileServerError> {
    let trimmed = text.trim();
    let timestamp = match trimmed.split_once('.').unwrap_or((trimmed, "")).0.parse::<i64>() {
        Ok(seconds) => jiff::Timestamp::from_second(seconds).ok(),
        Err(_) => trimmed.parse().ok(),
    };
    let timestamp =
        timestamp.ok_or_else(|| FileServerError::BadUpload(format!("mtime {trimmed:?} is not a valid time")))?;
    Ok(modified_at(timestamp))
}

fn modified_at(timestamp: jiff::Timestamp) -> Modified {
    Modified {
        seconds: timestamp.as_second(),
        nanoseconds: u32::try_from(timestamp.subsec_nanosecond()).unwrap_or_default(),
    }
}

/// Unpacks an upload and pairs each file with its destination path. This function blocks.
fn unpack_upload(upload: &Upload, to: &FilePath) -> Result<Vec<(FilePath, PathBuf)>, FileServerError> {
    use std::os::unix::ffi::OsStrExt;
    let failed = || FileServerError::system("read an unpacked upload");
    let dir = upload.dir.path().join("unpacked");
    std::fs::create_dir(&dir).map_err(failed())?;
    conclave_archive::unpack(&upload.file, &dir, &Limits::default())?;
    let mut files = Vec::new();
    let mut pending = vec![(dir, to.clone())];
    while let Some((source_dir, destination)) = pending.pop() {
        for child in std::fs::read_dir(&source_dir).map_err(failed())? {
            let child = child.map_err(failed())?;
            let name = child.file_name();
            let rejected = |_| FileServerError::BadUpload(format!("{name:?} is not a valid file name"));
            let destination = destination.join(name.as_bytes()).map_err(rejected)?;
            if child.file_type().map_err(failed())?.is_dir() {
                pending.push((child.path(), destination));
            } else {
                files.push((destination, child.path()));
            }
        }
    }
    Ok(files)
}
