//! Fencing, which prevents a replaced writer from committing.
//!
//! A fence is one entry of the manifest, which every commit replaces with a compare-and-set. A writer reads the fence,
//! *then* confirms that it is still the owner, then commits. A new owner advances the fence before it reads the files.
//! A former owner therefore either commits before the new owner reads, or fails the compare-and-set, or learns that it
//! has been replaced. No clock is involved.

use std::sync::Arc;

use conclave_cluster_state::files::{Entry, Expected, FilePath, FilesRejection, LinkTarget, Manifest, Step};
use futures::future::BoxFuture;

use super::SyncError;
use crate::ingest::{commit, put_step};
use crate::{FileSync, FileSyncError};

/// Maximum number of attempts for a commit that conflicts with concurrent writers.
const MAX_ATTEMPTS: usize = 20;

/// The party that commits, such as the owner of an execution.
pub trait Writer: Send + Sync {
    /// Returns whether this writer has not been replaced, according to the authority that replaces writers.
    fn is_current(&self) -> BoxFuture<'_, Result<bool, String>>;
}

/// The last commit through a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceState {
    /// The manifest version of the commit.
    pub version: u64,
    /// Whether this node made the commit.
    pub is_own: bool,
}

/// A fence as one writer uses it.
#[derive(Clone)]
pub struct Fence {
    /// The file store.
    pub files: FileSync,
    /// The path of the entry.
    pub path: FilePath,
    /// The party that commits.
    pub writer: Arc<dyn Writer>,
}

impl Fence {
    /// Returns the last commit that this node knows.
    pub fn state(&self) -> Option<FenceState> {
        let found = self.files.entry(&self.path)?;
        let prefix = self.prefix();
        let is_own =
            matches!(&found.entry, Entry::Symlink { target } if target.as_bytes().starts_with(prefix.as_bytes()));
        Some(FenceState {
            version: found.version,
            is_own,
        })
    }

    /// Invalidates the commits that earlier writers have prepared.
    ///
    /// # Errors
    /// [`SyncError::Fenced`] if this writer has itself been replaced, or an error of the cluster.
    pub async fn advance(&self) -> Result<(), SyncError> {
        self.commit(|_| Vec::new()).await
    }

    /// Commits the steps that `steps` derives from the current manifest, and waits until this node has applied them.
    pub(super) async fn commit(&self, steps: impl Fn(&Manifest) -> Vec<Step>) -> Result<(), SyncError> {
        let mut attempts = 0;
        loop {
            self.files.catch_up().await?;
            let manifest = self.files.manifest();
            if !self.writer.is_current().await.map_err(SyncError::OwnerUnknown)? {
                return Err(SyncError::Fenced);
            }
            let all = std::iter::once(self.step(&manifest)).chain(steps(&manifest));
            attempts += 1;
            match commit(self.files.consensus(), all.collect()).await {
                Ok(version) => return Ok(self.files.wait_applied(version).await?),
                Err(FileSyncError::Conflict(FilesRejection::Unexpected { .. })) if attempts < MAX_ATTEMPTS => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the step that advances the fence. The entry is a symbolic link, because a link holds a short string
    /// without needing a chunk.
    fn step(&self, manifest: &Manifest) -> Step {
        let target = LinkTarget::new(format!("{}{}", self.prefix(), uuid::Uuid::new_v4().simple()));
        let expected = manifest
            .get(&self.path)
            .map_or(Expected::Nothing, |live| Expected::Version(live.version));
        put_step(self.path.clone(), Entry::Symlink { target }, expected)
    }

    fn prefix(&self) -> String {
        format!("{}-", self.files.consensus().me())
    }
}
