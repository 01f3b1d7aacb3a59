//! Zip archives that are built on demand for download.

use std::fs::File;
use std::io::Seek;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use conclave_runtime::compute;
use tokio_util::io::ReaderStream;
use zip::ZipWriter;
use zip::result::ZipResult;

use crate::error::ApiError;
use crate::state::RestState;

/// Returns a response with `NAME.zip`, whose contents `fill` writes. The archive is built in a temporary file, because
/// clients need its length up front.
pub(crate) async fn zip_response(
    state: &RestState,
    name: &str,
    fill: impl FnOnce(&mut ZipWriter<File>) -> ZipResult<()> + Send + 'static,
) -> Result<Response, ApiError> {
    let dir = state.work_dir.clone();
    let packed = compute(move || {
        let mut zip = ZipWriter::new(tempfile::tempfile_in(dir)?);
        fill(&mut zip)?;
        let mut file = zip.finish()?;
        file.rewind()?;
        ZipResult::Ok((file.metadata()?.len(), file))
    });
    let (length, file) = packed
        .await?
        .map_err(|error| ApiError::unavailable(format!("{name}.zip cannot be packed: {error}")))?;
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{name}.zip\""),
        ),
    ];
    Ok((
        headers,
        Body::from_stream(ReaderStream::new(tokio::fs::File::from_std(file))),
    )
        .into_response())
}
