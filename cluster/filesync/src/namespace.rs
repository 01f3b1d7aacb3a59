//! The paths that `conclave files` serves. The manifest is one implementation; the manager adds further directories.

use std::io::Read;

use conclave_cluster_state::files::{Expected, FilePath, Modified, PreviousVersion};

use crate::{DirectoryRestore, FileReader, FileSync, FileSyncError, Listing, RestorePoint};

/// A file to store.
pub struct NewFile {
    pub content: Box<dyn Read + Send>,
    pub mode: u32,
    pub modified: Modified,
}

/// A tree of versioned files. The methods that change it return the new version.
#[tonic::async_trait]
pub trait Namespace: Send + Sync {
    /// Returns the entry at a path.
    async fn entry(&self, path: &FilePath) -> Result<Option<Listing>, FileSyncError>;

    /// Returns the sorted children of a directory, or those of the root for `None`.
    async fn children(&self, directory: Option<&FilePath>) -> Result<Vec<Listing>, FileSyncError>;

    /// Returns the previous versions of a path, oldest first.
    async fn versions(&self, path: &FilePath) -> Result<Vec<PreviousVersion>, FileSyncError>;

    /// Opens a version of a file, by default the current one.
    async fn open(&self, path: &FilePath, version: Option<u64>) -> Result<FileReader, FileSyncError>;

    /// Stores a file if the precondition holds.
    async fn put(&self, path: &FilePath, file: NewFile, expected: Expected) -> Result<u64, FileSyncError>;

    /// Removes everything at and below a path if the precondition holds.
    async fn remove(&self, path: &FilePath, expected: Expected) -> Result<u64, FileSyncError>;

    /// Restores a previous version of a path, by default the most recent one.
    async fn restore(&self, path: &FilePath, version: Option<u64>) -> Result<u64, FileSyncError>;

    /// Returns everything at and below a path to its state at a time, in one change.
    async fn restore_directory(&self, path: &FilePath, point: RestorePoint) -> Result<DirectoryRestore, FileSyncError>;
}

#[tonic::async_trait]
impl Namespace for FileSync {
    async fn restore_directory(&self, path: &FilePath, point: RestorePoint) -> Result<DirectoryRestore, FileSyncError> {
        self.restore_editable_directory(path, point).await
    }

    async fn entry(&self, path: &FilePath) -> Result<Option<Listing>, FileSyncError> {
        Ok(Self::entry(self, path))
    }

    async fn children(&self, directory: Option<&FilePath>) -> Result<Vec<Listing>, FileSyncError> {
        let directory = directory.map(FilePath::as_bytes).unwrap_or_default();
        Ok(self.list(directory).unwrap_or_default())
    }

    async fn versions(&self, path: &FilePath) -> Result<Vec<PreviousVersion>, FileSyncError> {
        Self::versions(self, path)
    }

    async fn open(&self, path: &FilePath, version: Option<u64>) -> Result<FileReader, FileSyncError> {
        match version {
            None => Self::open(self, path).await,
            Some(version) => self.open_version(path, version).await,
        }
    }

    async fn put(&self, path: &FilePath, file: NewFile, expected: Expected) -> Result<u64, FileSyncError> {
        self.put_file(path, file.content, file.mode, Some(file.modified), expected)
            .await
    }

    async fn remove(&self, path: &FilePath, expected: Expected) -> Result<u64, FileSyncError> {
        self.remove_if(path, expected).await
    }

    async fn restore(&self, path: &FilePath, version: Option<u64>) -> Result<u64, FileSyncError> {
        Self::restore(self, path, version).await
    }
}
