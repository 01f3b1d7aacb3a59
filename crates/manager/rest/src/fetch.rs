//! Archives that a user names by their address, in place of sending them.

use std::path::Path;
use std::time::Duration;

use axum::http::StatusCode;
use conclave_net::Reach;
use conclave_operations::{DownloadError, DownloadLimits, download};

use crate::error::ApiError;
use crate::state::RestState;

/// For the whole archive.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Brings what is at an address into a new file. No more than `bytes_max`.
pub(crate) async fn fetch(state: &RestState, url: &str, into: &Path, bytes_max: u64) -> Result<(), ApiError> {
    let failed = |error: DownloadError| match error {
        DownloadError::Disk(error) => ApiError::internal(format!("failed to store the archive: {error}")),
        why => {
            let message = format!("failed to download the archive at {url}: {why}");
            ApiError::new(StatusCode::BAD_REQUEST, "param_url_not_found_error", message)
        }
    };
    let mut file = tokio::fs::File::create(into)
        .await
        .map_err(|error| failed(DownloadError::Disk(error)))?;
    let limits = DownloadLimits {
        bytes: bytes_max,
        time: TIMEOUT,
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
        Reach::outside(nodes, state.allowed_addresses.to_vec()),
        &mut file,
    )
    .await
    .map_err(failed)
}
