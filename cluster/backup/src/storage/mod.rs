//! The objects of a backup target, in a directory or an S3 bucket. This layer neither interprets nor encrypts them.

mod directory;
mod features;
mod identity;
mod s3;
mod s3_credentials;
mod s3_http;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use conclave_config::BackupSection;

use crate::BackupError;
use crate::target::TARGET_FILE;
pub use features::MissingFeature;
use identity::TargetIdentity;

/// The slowest transfer of one object that does not time out.
const MIN_BYTES_PER_SECOND: u64 = 8 << 10;

pub(crate) type StoreError = Box<dyn std::error::Error + Send + Sync>;

/// The error for an object that the store lists, but returns only after an operator has requested it.
#[derive(Debug, thiserror::Error)]
#[error("it is in cold storage, probably through a lifecycle rule, and must be restored in the bucket first")]
struct InColdStorage;

/// An entry of a listing.
pub(crate) struct Object {
    /// The name, relative to the listed directory.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) modified: jiff::Timestamp,
}

/// A kind of target. Every method has a timeout, and a write is atomic and durable.
#[async_trait]
trait Store: std::fmt::Debug + Send + Sync {
    /// Writes an object unless it exists. Returns `false` if it exists.
    async fn create(&self, name: &str, content: Bytes) -> Result<bool, StoreError>;
    async fn overwrite(&self, name: &str, content: Bytes) -> Result<(), StoreError>;
    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError>;
    /// Returns whether reading an object would fail with [`InColdStorage`]. This transfers at most one byte.
    async fn is_cold(&self, name: &str) -> bool;
    /// Removes an object if it exists.
    async fn remove(&self, name: &str) -> Result<(), StoreError>;
    /// Removes a directory with everything in it.
    async fn remove_directory(&self, name: &str) -> Result<(), StoreError>;
    /// Lists the objects below a directory whose relative names sort after `after`.
    async fn list(&self, directory: &str, after: &str) -> Result<Vec<Object>, StoreError>;
    /// Lists the top-level directories that are named like a system identifier.
    async fn databases(&self) -> Result<Vec<String>, StoreError>;
    /// Prepares a new target, and removes other accounts' access to an existing one.
    async fn prepare(&self) -> Result<(), StoreError>;
    /// Returns a store that checks the target's ID within each operation, if this kind of store can do that.
    fn requiring(&self, identity: &TargetIdentity) -> Option<Arc<dyn Store>>;
}

/// The storage of one target. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Storage {
    store: Arc<dyn Store>,
    location: Arc<str>,
    /// The ID to check with a separate request before each change.
    identity: Option<TargetIdentity>,
}

impl Storage {
    /// Prepares the access to an absolute path or `s3://bucket/prefix`, without contacting it.
    pub(crate) fn new(section: &BackupSection) -> Result<Self, BackupError> {
        let target = section.target.as_str();
        let invalid = |reason: String| BackupError::Target {
            target: target.to_owned(),
            reason,
        };
        let store: Arc<dyn Store> = match target.strip_prefix("s3://") {
            Some(rest) => {
                let store = s3::S3Store::new(rest, &section.s3);
                Arc::new(store.map_err(|error| invalid(error.to_string()))?)
            }
            None if target.starts_with('/') => Arc::new(directory::DirectoryStore::new(target.into())),
            None => return Err(invalid("it is neither an absolute path nor s3://bucket/prefix".into())),
        };
        let location = target.into();
        Ok(Self {
            store,
            location,
            identity: None,
        })
    }

    /// Returns the location as it was configured.
    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    /// Returns a storage that changes nothing unless the location still has the target `id`.
    pub(crate) fn requiring(&self, id: &str) -> Self {
        let identity = TargetIdentity { id: id.to_owned() };
        let mut storage = self.clone();
        match self.store.requiring(&identity) {
            Some(store) => storage.store = store,
            None => storage.identity = Some(identity),
        }
        storage
    }

    async fn check_identity(&self, action: &str, name: &str) -> Result<(), BackupError> {
        let Some(identity) = &self.identity else {
            return Ok(());
        };
        let file = self.store.get(TARGET_FILE).await.map_err(self.failed(action, name))?;
        let checked = identity.check(file.as_deref()).map_err(StoreError::from);
        checked.map_err(self.failed(action, name))
    }

    fn failed(&self, action: &str, name: &str) -> impl FnOnce(StoreError) -> BackupError {
        let what = format!("{action} {name}");
        let place = self.location.to_string();
        move |reason| BackupError::Repository {
            what,
            place,
            reason: reason.to_string(),
        }
    }

    /// Writes an object unless it exists. Returns `false` if it exists.
    pub(crate) async fn create(&self, name: &str, content: Bytes) -> Result<bool, BackupError> {
        self.check_identity("write", name).await?;
        let created = self.store.create(name, content).await;
        created.map_err(self.failed("write", name))
    }

    pub(crate) async fn overwrite(&self, name: &str, content: Bytes) -> Result<(), BackupError> {
        self.check_identity("write", name).await?;
        let written = self.store.overwrite(name, content).await;
        written.map_err(self.failed("write", name))
    }

    /// Reads an object. One in cold storage counts as damaged, so that it is replaced or skipped in the same way.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        match self.store.get(name).await {
            Err(error) if error.is::<InColdStorage>() => Err(BackupError::Damaged {
                what: name.to_owned(),
                reason: error.to_string(),
            }),
            read => read.map_err(self.failed("read", name)),
        }
    }

    pub(crate) async fn is_cold(&self, name: &str) -> bool {
        self.store.is_cold(name).await
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<(), BackupError> {
        self.check_identity("remove", name).await?;
        self.store.remove(name).await.map_err(self.failed("remove", name))
    }

    pub(crate) async fn remove_directory(&self, name: &str) -> Result<(), BackupError> {
        self.check_identity("remove", name).await?;
        let removed = self.store.remove_directory(name).await;
        removed.map_err(self.failed("remove", name))
    }

    /// Lists the objects below a directory whose relative names sort after `after`.
    pub(crate) async fn list(&self, directory: &str, after: &str) -> Result<Vec<Object>, BackupError> {
        let listed = self.store.list(directory, after).await;
        listed.map_err(self.failed("list", directory))
    }

    pub(crate) async fn databases(&self) -> Result<Vec<String>, BackupError> {
        self.store.databases().await.map_err(self.failed("list", "databases"))
    }

    pub(crate) async fn prepare(&self) -> Result<(), BackupError> {
        self.store.prepare().await.map_err(self.failed("prepare", "the target"))
    }
}

/// Returns the time that a slow link may need for an object.
fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND)
}

fn is_system_id(name: &str) -> bool {
    name.parse::<i128>().is_ok()
}
