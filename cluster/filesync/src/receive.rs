//! Uploads, while they come in.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::Pace;
use futures::{Stream, StreamExt};
use tokio::io::AsyncWriteExt;

use crate::{FileSync, FileSyncError};

/// After so many bytes it is looked at whether the disk takes more.
const LOOK_BYTES: u64 = 1 << 20;

/// What an upload may cost.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// The largest one.
    pub bytes: u64,
    /// For all of it.
    pub time: Duration,
}

/// Why an upload was not taken.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The sender has stopped.
    #[error("the upload was interrupted: {0}")]
    BrokenOff(String),
    /// It is larger than it may be.
    #[error("the upload exceeds the limit of {0} bytes")]
    TooLarge(u64),
    /// It takes longer than it may.
    #[error("the upload timed out after {} s", .0.as_secs())]
    TooSlow(Duration),
    /// This node's disk does not take it.
    #[error(transparent)]
    Disk(#[from] FileSyncError),
}

impl FileSync {
    /// Keeps a body as a new file while it comes in. Everything that users send comes to the disk through this.
    ///
    /// # Errors
    /// See [`ReceiveError`]. What has come by then is left to whoever owns the folder.
    pub async fn receive<E: Display>(
        &self,
        body: impl Stream<Item = Result<Bytes, E>> + Unpin,
        into: &Path,
        budget: Budget,
    ) -> Result<(), ReceiveError> {
        let keeping = self.keep(body, into, budget.bytes);
        let kept = tokio::time::timeout(budget.time, keeping).await;
        kept.unwrap_or(Err(ReceiveError::TooSlow(budget.time)))
    }

    async fn keep<E: Display>(
        &self,
        mut body: impl Stream<Item = Result<Bytes, E>> + Unpin,
        into: &Path,
        most: u64,
    ) -> Result<(), ReceiveError> {
        let failed = || FileSyncError::system("store an upload in", into);
        let mut file = tokio::fs::File::create(into).await.map_err(failed())?;
        let (mut came, mut looked_at, mut pace) = (0, 0, Pace::default());
        while let Some(piece) = body.next().await {
            let piece = piece.map_err(|error| ReceiveError::BrokenOff(error.to_string()))?;
            came += piece.len() as u64;
            if came > most {
                return Err(ReceiveError::TooLarge(most));
            }
            if came - looked_at > LOOK_BYTES {
                looked_at = came;
                // What has come is on the disk already, or about to be.
                self.check_room(came)?;
            }
            file.write_all(&piece).await.map_err(failed())?;
            if pace.is_due_after(piece.len()) {
                file.sync_data().await.map_err(failed())?;
            }
        }
        Ok(file.flush().await.map_err(failed())?)
    }
}
