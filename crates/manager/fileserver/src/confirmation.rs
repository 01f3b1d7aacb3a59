//! Keeps a node that lags or is cut off from serving old files (docs/reference/rest-api.md#reads).

use conclave_store::{StoreError, request_retry};

use crate::FileServer;
use crate::error::FileServerError;

impl FileServer {
    /// Waits until this node's manifest and database connection have every write that was acknowledged before the call.
    /// It waits for the length of a failover, because Cloudify's library does not retry a download.
    pub(crate) async fn confirm_read(&self) -> Result<(), FileServerError> {
        let attempt = || async {
            let (is_primary_current, manifest) = tokio::join!((self.check_primary)(), self.files.catch_up());
            manifest?;
            if is_primary_current { Ok(()) } else { Err(unconfirmed()) }
        };
        let retry = request_retry(self.store.timeout());
        // Requests queue behind a read that hangs, so the retry's own limit does not bound their wait.
        let confirmed = tokio::time::timeout(self.store.timeout(), retry.run(attempt, |_| true)).await;
        confirmed.unwrap_or_else(|_| Err(unconfirmed()))
    }
}

fn unconfirmed() -> FileServerError {
    StoreError::Unavailable("this node cannot confirm that its files are up to date".into()).into()
}
