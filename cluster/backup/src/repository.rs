//! The backup repository: a directory or an S3 bucket behind one interface.
//!
//! ```text
//! SYSTEM_ID/owner.json              the cluster that may write here
//! SYSTEM_ID/base/ID/begun.json      reserves the backup ID
//! SYSTEM_ID/base/ID/data.0000 …     the parts of the backup
//! SYSTEM_ID/base/ID/manifest.json   marks the backup as complete
//! SYSTEM_ID/base/ID/verified.json   marks the backup as verified
//! SYSTEM_ID/wal/SEGMENT.gz          a WAL segment
//! SYSTEM_ID/wal/TIMELINE.history
//! SYSTEM_ID/state/NAME              a record of files and Consul keys, or of their changes
//! SYSTEM_ID/keys/NAME               the rest of the cluster state, encrypted
//! SYSTEM_ID/chunks/XX/HASH          a chunk of file contents, gzipped
//! ```
//!
//! Objects other than `owner.json`, `verified.json` and those in `keys` are immutable. They are written with a
//! conditional put, so the object store itself rejects an overwrite.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_config::S3Section;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, PutOptions};

use crate::BackupError;
use crate::manifest::{Manifest, UnusableReason, Verified};
use crate::plan::Inventory;
use crate::s3::{self, Store};
use crate::wal::{History, SEGMENT_BYTES, Segment, history_name, parse_history_name};

/// An open backup repository. Cheap to clone.
#[derive(Debug, Clone)]
pub struct BackupRepository {
    store: Store,
    location: Arc<str>,
    prefix: Path,
}

/// The stored objects of one database, including the leftovers of incomplete backups.
#[derive(Debug, Clone, Default)]
pub struct RepositoryContents {
    /// The usable backups, segments and timeline histories.
    pub inventory: Inventory,
    /// Verification records by backup ID.
    pub verified: BTreeMap<String, Verified>,
    /// IDs of backups without a manifest, which are in progress or abandoned.
    pub incomplete: Vec<String>,
    /// Complete backups that this version cannot use.
    pub unusable: BTreeMap<String, UnusableReason>,
    /// Stored size of the archived WAL.
    pub archive_bytes: u64,
    /// Time at which the most recent segment was stored.
    pub archived_at: Option<jiff::Timestamp>,
}

/// Maximum attempts for a conditional put that reports a conflict although the object does not exist. A concurrent
/// writer can cause this briefly.
const MAX_CONFLICT_ATTEMPTS: u32 = 5;
const CONFLICT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl BackupRepository {
    /// Opens the repository at an absolute path or `s3://bucket/prefix`. A missing directory is created with access for
    /// its owner only.
    ///
    /// # Errors
    /// Fails if the target is malformed or its credentials cannot be read.
    pub fn open(target: &str, s3: &S3Section) -> Result<Self, BackupError> {
        let (store, prefix): (Store, &str) = match target.strip_prefix("s3://") {
            Some(rest) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                (Arc::new(s3::open(target, bucket, s3)?), prefix)
            }
            None if target.starts_with('/') => (Arc::new(open_directory(&PathBuf::from(target))?), ""),
            None => {
                return Err(BackupError::Target {
                    target: target.to_owned(),
                    reason: "it is neither an absolute path nor s3://bucket/prefix".into(),
                });
            }
        };
        Ok(Self {
            store,
            location: target.into(),
            prefix: Path::from(prefix),
        })
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), |path, part| path.join(part))
    }

    fn store_error(&self, action: &str, name: &str) -> impl FnOnce(object_store::Error) -> BackupError {
        let (action, location) = (format!("{action} {name}"), self.location.to_string());
        move |source| BackupError::Repository {
            what: action,
            place: location,
            source: Box::new(source),
        }
    }

    /// Returns the location as it was configured.
    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    /// Writes an object unless it exists. Returns `false` if it exists.
    pub(crate) async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<bool, BackupError> {
        let path = self.path(name);
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let options = PutOptions::from(PutMode::Create);
            match self.store.put_opts(&path, content.clone().into(), options).await {
                Ok(_) => return Ok(true),
                Err(object_store::Error::AlreadyExists { .. }) => {}
                Err(error) => return Err(self.store_error("write", name)(error)),
            }
            // S3 also returns 409 while a concurrent write to the same key is in progress, and that write may still
            // fail.
            match self.store.head(&path).await {
                Ok(_) => return Ok(false),
                Err(object_store::Error::NotFound { .. }) => tokio::time::sleep(CONFLICT_RETRY_INTERVAL).await,
                Err(error) => return Err(self.store_error("inspect", name)(error)),
            }
        }
        Err(self.conflict(name))
    }

    /// Writes an object, replacing any existing one.
    pub(crate) async fn put_overwrite(&self, name: &str, content: Bytes) -> Result<(), BackupError> {
        let writing = self.store.put(&self.path(name), content.into()).await;
        writing.map(drop).map_err(self.store_error("write", name))
    }

    pub(crate) async fn put_immutable(&self, name: &str, content: Bytes) -> Result<(), BackupError> {
        if self.put_if_absent(name, content.clone()).await? || self.get(name).await?.as_ref() == Some(&content) {
            return Ok(());
        }
        Err(self.conflict(name))
    }

    fn conflict(&self, name: &str) -> BackupError {
        BackupError::Conflict {
            name: name.to_owned(),
            place: self.location.to_string(),
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        let read = async { self.store.get(&self.path(name)).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.store_error("read", name)(error)),
        }
    }

    pub(crate) async fn get_required(&self, name: &str) -> Result<Bytes, BackupError> {
        self.get(name).await?.ok_or_else(|| BackupError::Damaged {
            what: name.to_owned(),
            reason: "the object no longer exists".into(),
        })
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<(), BackupError> {
        match self.store.delete(&self.path(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.store_error("remove", name)(error)),
        }
    }

    /// Lists the objects under a directory, with their relative names, sizes and modification times.
    pub(crate) async fn list(&self, dir: &str) -> Result<Vec<(String, u64, jiff::Timestamp)>, BackupError> {
        let path = self.path(dir);
        let found: Vec<object_store::ObjectMeta> = self
            .store
            .list(Some(&path))
            .try_collect()
            .await
            .map_err(self.store_error("list", dir))?;
        let named = found.into_iter().filter_map(|meta| {
            let parts: Vec<String> = meta
                .location
                .prefix_match(&path)?
                .map(|part| part.as_ref().into())
                .collect();
            let at = jiff::Timestamp::from_second(meta.last_modified.timestamp()).unwrap_or_default();
            Some((parts.join("/"), meta.size, at))
        });
        Ok(named.collect())
    }

    /// Returns the system identifiers of the databases in the repository.
    ///
    /// # Errors
    /// Fails if the repository cannot be listed.
    pub async fn databases(&self) -> Result<Vec<String>, BackupError> {
        let listing = self.store.list_with_delimiter(Some(&self.prefix)).await;
        let listing = listing.map_err(self.store_error("list", "databases"))?;
        let names = listing.common_prefixes.iter().filter_map(|path| path.filename());
        Ok(names.map(str::to_owned).collect())
    }

    /// Lists the backups and archived WAL of a database.
    ///
    /// # Errors
    /// Fails if the repository cannot be read. An unusable manifest is not an error and is reported in
    /// [`RepositoryContents::unusable`].
    pub async fn contents(&self, system_id: &str) -> Result<RepositoryContents, BackupError> {
        let mut contents = self.base_backups(system_id).await?;
        for (name, bytes, at) in self.list(&format!("{system_id}/wal")).await? {
            if let Some(segment) = name.strip_suffix(".gz").and_then(Segment::parse) {
                contents.inventory.segments.insert(segment);
                contents.archive_bytes += bytes;
                contents.archived_at = contents.archived_at.max(Some(at));
            } else if let Some(timeline) = parse_history_name(&name) {
                let text = self.get_required(&format!("{system_id}/wal/{name}")).await?;
                let history = History::parse(timeline, &String::from_utf8_lossy(&text));
                contents.inventory.histories.insert(timeline, history);
            }
        }
        Ok(contents)
    }

    /// Returns the base backups of a database, without listing its WAL.
    pub(crate) async fn base_backups(&self, system_id: &str) -> Result<RepositoryContents, BackupError> {
        let mut contents = RepositoryContents::default();
        let base = format!("{system_id}/base");
        let mut ids = std::collections::BTreeSet::new();
        for (name, _, _) in self.list(&base).await? {
            let Some((id, file)) = name.split_once('/') else {
                continue;
            };
            ids.insert(id.to_owned());
            let object = format!("{base}/{name}");
            if file == "manifest.json" {
                match Manifest::parse(&self.get_required(&object).await?) {
                    Ok(manifest) => drop(contents.inventory.backups.insert(id.to_owned(), manifest)),
                    Err(unusable) => drop(contents.unusable.insert(id.to_owned(), unusable)),
                }
            } else if file == "verified.json"
                && let Ok(verified) = serde_json::from_slice(&self.get_required(&object).await?)
            {
                // If this file cannot be parsed, the backup counts as unverified.
                contents.verified.insert(id.to_owned(), verified);
            }
        }
        let (usable, unusable) = (&contents.inventory.backups, &contents.unusable);
        let is_complete = |id: &String| usable.contains_key(id) || unusable.contains_key(id);
        contents.incomplete = ids.into_iter().filter(|id| !is_complete(id)).collect();
        Ok(contents)
    }

    /// Archives a segment. If the segment already exists, this succeeds only when the contents are identical.
    ///
    /// # Errors
    /// [`BackupError::Conflict`] if the contents differ, or an error from the object store.
    pub async fn put_segment(&self, system_id: &str, segment: Segment, content: Bytes) -> Result<(), BackupError> {
        let name = format!("{system_id}/wal/{}.gz", segment.name());
        let plain = content.clone();
        let compressed = run_blocking(move || gzip(&content)).await;
        let compressed = compressed.map_err(BackupError::file("compress", &name))?;
        if self.put_if_absent(&name, compressed.into()).await? {
            return Ok(());
        }
        match self.segment(system_id, segment).await {
            Ok(existing) if existing == plain => Ok(()),
            Ok(_) | Err(BackupError::Damaged { .. }) => Err(self.conflict(&name)),
            Err(error) => Err(error),
        }
    }

    /// Reads an archived segment.
    ///
    /// # Errors
    /// Fails if the segment is missing or damaged.
    pub async fn segment(&self, system_id: &str, segment: Segment) -> Result<Bytes, BackupError> {
        let name = format!("{system_id}/wal/{}.gz", segment.name());
        let stored = self.get_required(&name).await?;
        let plain = run_blocking(move || gunzip(&stored, SEGMENT_BYTES + 1)).await;
        let damaged = |reason: String| BackupError::Damaged { what: name, reason };
        match plain {
            Ok(plain) if plain.len() as u64 == SEGMENT_BYTES => Ok(plain.into()),
            Ok(plain) => Err(damaged(format!("it has {} bytes", plain.len()))),
            Err(error) => Err(damaged(error.to_string())),
        }
    }

    /// Archives a timeline's history file.
    ///
    /// # Errors
    /// [`BackupError::Conflict`] if the repository has a different history for that timeline.
    pub async fn put_history(&self, system_id: &str, timeline: u32, text: Bytes) -> Result<(), BackupError> {
        self.put_immutable(&format!("{system_id}/wal/{}", history_name(timeline)), text)
            .await
    }

    pub(crate) async fn history_text(&self, system_id: &str, timeline: u32) -> Result<Bytes, BackupError> {
        self.get_required(&format!("{system_id}/wal/{}", history_name(timeline)))
            .await
    }

    /// Reserves a backup ID. Returns `false` if the ID is already in use.
    pub(crate) async fn reserve_backup_id(&self, system_id: &str, id: &str) -> Result<bool, BackupError> {
        self.put_if_absent(&format!("{system_id}/base/{id}/begun.json"), Bytes::from_static(b"{}"))
            .await
    }

    pub(crate) async fn put_part(
        &self,
        system_id: &str,
        id: &str,
        part: &str,
        content: Bytes,
    ) -> Result<(), BackupError> {
        self.put_immutable(&format!("{system_id}/base/{id}/{part}"), content)
            .await
    }

    pub(crate) async fn part(&self, system_id: &str, id: &str, part: &str) -> Result<Bytes, BackupError> {
        self.get_required(&format!("{system_id}/base/{id}/{part}")).await
    }

    pub(crate) async fn put_manifest(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let text = serde_json::to_vec_pretty(manifest).map_err(|error| BackupError::Other(error.to_string()))?;
        let name = format!("{}/base/{}/manifest.json", manifest.system_id, manifest.id);
        self.put_immutable(&name, text.into()).await
    }

    /// Records that a backup has been verified.
    ///
    /// # Errors
    /// Fails if the repository cannot be written.
    pub async fn set_verified(&self, manifest: &Manifest, verified: &Verified) -> Result<(), BackupError> {
        let text = serde_json::to_vec(verified).map_err(|error| BackupError::Other(error.to_string()))?;
        let name = format!("{}/base/{}/verified.json", manifest.system_id, manifest.id);
        self.put_overwrite(&name, text.into()).await
    }

    /// Removes a backup. The manifest is removed first, so that a partly removed backup does not look complete.
    pub(crate) async fn remove_backup(&self, system_id: &str, id: &str) -> Result<(), BackupError> {
        let dir = format!("{system_id}/base/{id}");
        self.remove(&format!("{dir}/manifest.json")).await?;
        for (name, _, _) in self.list(&dir).await? {
            self.remove(&format!("{dir}/{name}")).await?;
        }
        Ok(())
    }

    pub(crate) async fn remove_segment(&self, system_id: &str, segment: Segment) -> Result<(), BackupError> {
        self.remove(&format!("{system_id}/wal/{}.gz", segment.name())).await
    }
}

fn open_directory(dir: &std::path::Path) -> Result<LocalFileSystem, BackupError> {
    if !dir.exists() {
        std::fs::create_dir_all(dir).map_err(BackupError::file("create", dir))?;
        // The directory will contain all data in the database.
        let private = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(dir, private).map_err(BackupError::file("protect", dir))?;
    }
    let opened = LocalFileSystem::new_with_prefix(dir).map_err(|error| BackupError::Target {
        target: dir.display().to_string(),
        reason: error.to_string(),
    })?;
    Ok(opened.with_fsync(true).with_automatic_cleanup(true))
}

pub(crate) fn gzip(content: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content)?;
    encoder.finish()
}

/// Decompresses at most `limit` bytes.
pub(crate) fn gunzip(stored: &[u8], limit: u64) -> std::io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    GzDecoder::new(stored).take(limit).read_to_end(&mut plain)?;
    Ok(plain)
}

/// Runs CPU-heavy or blocking work on the blocking thread pool, so that it does not stall the async workers.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}
