//! Downloads archives that a user specifies by URL instead of uploading them.

use std::path::Path;
use std::time::Duration;

use axum::http::StatusCode;
use conclave_net::EgressFilter;
use conclave_operations::{DownloadError, DownloadLimits, download};

use crate::error::ApiError;
use crate::state::RestState;

/// Timeout for downloading the complete archive.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// Downloads at most `bytes_max` bytes from a URL into a new file.
pub(crate) async fn fetch(state: &RestState, url: &str, destination: &Path, bytes_max: u64) -> Result<(), ApiError> {
    let failed = |error: DownloadError| match error {
        DownloadError::Disk(error) => ApiError::internal(format!("failed to store the archive: {error}")),
        why => {
            let message = format!("failed to download the archive at {url}: {why}");
            ApiError::new(StatusCode::BAD_REQUEST, "param_url_not_found_error", message)
        }
    };
    let mut file = tokio::fs::File::create(destination)
        .await
        .map_err(|error| failed(DownloadError::Disk(error)))?;
    let limits = DownloadLimits {
        max_bytes: bytes_max,
        timeout: DOWNLOAD_TIMEOUT,
    };
    let nodes = state
        .cluster
        .brokers()
        .iter()
        .filter_map(|node| node.address.parse().ok())
        .collect();
    download(
        url,
        None,
        limits,
        EgressFilter::external_only(nodes, state.allowed_addresses.to_vec()),
        &mut file,
    )
    .await
    .map_err(failed)
}
