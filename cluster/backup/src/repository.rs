//! The contents of an open backup target.
//!
//! ```text
//! target.json                       the target's ID, and its key if it is encrypted
//! SYSTEM_ID/owner.json              the cluster that may write here
//! SYSTEM_ID/base/ID/begun.json      reserves the backup ID
//! SYSTEM_ID/base/ID/data.0000 …     the parts of the backup
//! SYSTEM_ID/base/ID/manifest.json   marks the backup as complete
//! SYSTEM_ID/base/ID/verified.json   marks the backup as verified
//! SYSTEM_ID/base/ID/long-term.json  marks the backup as kept without the changes that followed it
//! SYSTEM_ID/wal/SEGMENT.gz          a WAL segment of 16 MiB
//! SYSTEM_ID/wal/SEGMENT.1MiB.gz     a WAL segment of 1 MiB
//! SYSTEM_ID/wal/TIMELINE.history
//! SYSTEM_ID/idle/TIMELINE.json      the last period without changes
//! SYSTEM_ID/state/NAME              a record of files and Consul keys, or of their changes
//! SYSTEM_ID/keys/NAME               the rest of the cluster state, encrypted
//! SYSTEM_ID/chunks/XX/HASH          a chunk of file contents, gzipped
//! ```
//!
//! Objects other than `target.json`, `owner.json`, `verified.json` and those in `keys` and `idle` are immutable. They
//! are written with a conditional put, so the object store itself rejects an overwrite. Only a damaged or old object is
//! replaced, with the same content. In an encrypted target, every object except `target.json` is encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use conclave_runtime::run_blocking;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use crate::encryption::{TargetKey, is_encrypted};
use crate::manifest::BackupPart;
use crate::manifest::{Manifest, UnusableReason, Verified};
use crate::passphrase::Passphrase;
use crate::plan::Inventory;
use crate::storage::{Object, Storage};
use crate::target::TARGET_FILE;
use crate::wal::{History, Segment, history_name, parse_history_name};
use crate::{BackupError, TimelineRange};

const LONG_TERM_MARKER: &str = "long-term.json";

/// An open backup repository, which [`crate::BackupTarget`] returns. Cheap to clone.
#[derive(Debug, Clone)]
pub struct BackupRepository {
    storage: Storage,
    id: Option<String>,
    key: Option<Arc<TargetKey>>,
    passphrase: Option<Passphrase>,
}

/// Two values are equal if they write the same objects to the same target.
impl PartialEq for BackupRepository {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.passphrase == other.passphrase
    }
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
    /// The timelines that have a history file.
    pub(crate) stored_histories: BTreeSet<u32>,
}

impl RepositoryContents {
    /// Returns the highest timeline of which anything is stored.
    pub fn highest_timeline(&self) -> u32 {
        let with_history = self.stored_histories.iter().copied();
        with_history.fold(self.inventory.highest_used_timeline(), u32::max)
    }
}

/// A WAL segment in the form in which it is stored.
pub(crate) struct PackedSegment {
    segment: Segment,
    /// The original content, to compare with an object that already exists.
    plain: Bytes,
    stored: Bytes,
}

fn segment_object(system_id: &str, segment: Segment) -> String {
    format!("{system_id}/wal/{}", segment.object_name())
}

pub(crate) fn history_object(system_id: &str, timeline: u32) -> String {
    format!("{system_id}/wal/{}", history_name(timeline))
}

impl BackupRepository {
    pub(crate) fn new(
        storage: Storage,
        id: Option<String>,
        key: Option<Arc<TargetKey>>,
        passphrase: Option<Passphrase>,
    ) -> Self {
        Self {
            storage,
            id,
            key,
            passphrase,
        }
    }

    /// Returns the target's ID, or `None` if the target is not set up or was last used by version 0.3 or earlier.
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// Returns whether all objects are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Returns whether `backup.passphrase_file` is set.
    pub fn has_passphrase(&self) -> bool {
        self.passphrase.is_some()
    }

    pub(crate) fn key(&self) -> Option<&TargetKey> {
        self.key.as_deref()
    }

    pub(crate) fn passphrase(&self) -> Option<&Passphrase> {
        self.passphrase.as_ref()
    }

    /// Returns the location as it was configured.
    pub(crate) fn location(&self) -> &str {
        self.storage.location()
    }

    /// Fails if the target was emptied after it was opened.
    pub(crate) async fn check_present(&self) -> Result<(), BackupError> {
        match self.storage.get(TARGET_FILE).await? {
            Some(_) => Ok(()),
            None => Err(BackupError::Target {
                target: self.location().to_owned(),
                reason: format!("it has no {TARGET_FILE}"),
            }),
        }
    }

    async fn encrypt(&self, name: &str, content: Bytes) -> Result<Bytes, BackupError> {
        let Some(key) = self.key.clone() else {
            return Ok(content);
        };
        let object = name.to_owned();
        let encrypted = run_blocking(move || key.encrypt(&object, &content).map_err(std::io::Error::other)).await;
        Ok(encrypted.map_err(BackupError::file("encrypt", name))?.into())
    }

    async fn decrypt(&self, name: &str, stored: Bytes) -> Result<Bytes, BackupError> {
        let Some(key) = self.key.clone() else {
            if is_encrypted(&stored) {
                return Err(BackupError::Target {
                    target: self.location().to_owned(),
                    reason: format!(
                        "{name} is encrypted, but the key in {TARGET_FILE} is missing. Put a copy of that file back, \
                         or run `conclave backup change-passphrase` on the cluster that owns the target"
                    ),
                });
            }
            return Ok(stored);
        };
        let object = name.to_owned();
        let decrypted = run_blocking(move || key.decrypt(&object, &stored).map_err(std::io::Error::other)).await;
        decrypted.map(Bytes::from).map_err(|error| BackupError::Damaged {
            what: name.to_owned(),
            reason: error.to_string(),
        })
    }

    /// Writes an object unless it exists. Returns `false` if it exists.
    pub(crate) async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<bool, BackupError> {
        self.storage.create(name, self.encrypt(name, content).await?).await
    }

    /// Writes an object, replacing any existing one.
    pub(crate) async fn put_overwrite(&self, name: &str, content: Bytes) -> Result<(), BackupError> {
        self.storage.overwrite(name, self.encrypt(name, content).await?).await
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
            place: self.location().to_owned(),
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        match self.storage.get(name).await? {
            Some(stored) => self.decrypt(name, stored).await.map(Some),
            None => Ok(None),
        }
    }

    /// Like [`Self::get`], but treats an object that fails to decrypt as missing.
    pub(crate) async fn get_if_intact(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        match self.get(name).await {
            Err(BackupError::Damaged { .. }) => Ok(None),
            result => result,
        }
    }

    pub(crate) async fn get_required(&self, name: &str) -> Result<Bytes, BackupError> {
        self.get(name).await?.ok_or_else(|| BackupError::Damaged {
            what: name.to_owned(),
            reason: "the object no longer exists".into(),
        })
    }

    /// Writes an object again as it is, if it exists.
    pub(crate) async fn rewrite(&self, name: &str) -> Result<(), BackupError> {
        match self.storage.get(name).await? {
            Some(stored) => self.storage.overwrite(name, stored).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn is_cold(&self, name: &str) -> bool {
        self.storage.is_cold(name).await
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<(), BackupError> {
        self.storage.remove(name).await
    }

    /// Lists the objects below a directory.
    pub(crate) async fn list(&self, dir: &str) -> Result<Vec<Object>, BackupError> {
        self.storage.list(dir, "").await
    }

    /// Returns the system identifiers of the databases in the repository.
    ///
    /// # Errors
    /// Fails if the repository cannot be listed.
    pub async fn databases(&self) -> Result<Vec<String>, BackupError> {
        self.storage.databases().await
    }

    /// Lists the backups and archived WAL of a database.
    ///
    /// # Errors
    /// Fails if the repository cannot be read. An unusable manifest is not an error and is reported in
    /// [`RepositoryContents::unusable`].
    pub async fn contents(&self, system_id: &str) -> Result<RepositoryContents, BackupError> {
        let mut contents = self.listing_with_histories(system_id).await?;
        for (timeline, range) in &mut contents.inventory.ranges {
            if let Some(period) = self.idle_period(system_id, *timeline).await? {
                range.until = range.until.max(period.end.time);
            }
        }
        Ok(contents)
    }

    /// Like [`Self::contents`], but the ranges of the timelines end with their last changes.
    pub(crate) async fn listing_with_histories(&self, system_id: &str) -> Result<RepositoryContents, BackupError> {
        let mut contents = self.listing(system_id).await?;
        self.set_cold_backups_aside(&mut contents).await;
        let detached = self.detached_timelines(system_id).await?;
        let histories = &mut contents.inventory.histories;
        for timeline in contents.stored_histories.iter().rev().copied() {
            // A history contains those of its ancestors, so only one file of each branch is read.
            if let Some(history) = histories.values().find_map(|later| later.of_ancestor(timeline)) {
                histories.insert(timeline, history);
                continue;
            }
            let text = match self.history_text(system_id, timeline).await {
                // The latest point does not depend on an abandoned branch.
                Err(BackupError::Damaged { .. }) if !histories.is_empty() => continue,
                text => text?,
            };
            let history = History::parse(timeline, &String::from_utf8_lossy(&text));
            histories.insert(timeline, history.without_ancestors_of(&detached));
        }
        Ok(contents)
    }

    /// Makes the backups in cold storage count as damaged. A listing does not show which objects can be read.
    async fn set_cold_backups_aside(&self, contents: &mut RepositoryContents) {
        for (id, backup) in std::mem::take(&mut contents.inventory.backups) {
            if self.is_backup_cold(&backup).await {
                let reason = UnusableReason::Damaged("its data is in cold storage".into());
                contents.unusable.insert(id, reason);
            } else {
                contents.inventory.backups.insert(id, backup);
            }
        }
    }

    /// Returns what the manifests and the names of the other objects show. The inventory has no histories.
    pub async fn listing(&self, system_id: &str) -> Result<RepositoryContents, BackupError> {
        let mut contents = self.base_backups(system_id).await?;
        contents.inventory.ranges = self.timeline_ranges(system_id).await?;
        // Releases 1 and 2 archived no files.
        for backup in contents.inventory.backups.values() {
            let range = TimelineRange {
                from: backup.began_at,
                until: backup.ended_at,
            };
            let known = contents.inventory.ranges.entry(backup.timeline).or_insert(range);
            known.from = known.from.min(range.from);
        }
        for Object { name, bytes, modified } in self.list(&format!("{system_id}/wal")).await? {
            if let Some(segment) = Segment::parse_object_name(&name) {
                contents.inventory.segments.insert(segment);
                contents.archive_bytes += bytes;
                contents.archived_at = contents.archived_at.max(Some(modified));
            } else if let Some(timeline) = parse_history_name(&name) {
                contents.stored_histories.insert(timeline);
            }
        }
        Ok(contents)
    }

    /// Returns whether the highest timeline in the repository descends from a backup.
    pub async fn leads_to_latest_point(&self, backup: &Manifest) -> Result<bool, BackupError> {
        let inventory = self.listing_with_histories(&backup.system_id).await?.inventory;
        Ok(inventory
            .history(inventory.last_timeline())
            .contains(backup.timeline, backup.end_lsn))
    }

    /// Adds the segments from the start of a backup on. This is cheaper than listing all of them.
    pub(crate) async fn add_segments_from(
        &self,
        backup: &Manifest,
        contents: &mut RepositoryContents,
    ) -> Result<(), BackupError> {
        // The name without its extension sorts just before the object.
        let first = backup.first_segment().name();
        let objects = self.storage.list(&format!("{}/wal", backup.system_id), &first).await?;
        let segments = objects
            .iter()
            .filter_map(|object| Segment::parse_object_name(&object.name));
        contents.inventory.segments.extend(segments);
        Ok(())
    }

    /// Returns the base backups of a database, without listing its WAL.
    pub async fn base_backups(&self, system_id: &str) -> Result<RepositoryContents, BackupError> {
        let mut contents = RepositoryContents::default();
        let base = format!("{system_id}/base");
        let mut ids = BTreeSet::new();
        let objects = self.list(&base).await?;
        let names: std::collections::HashSet<&str> = objects.iter().map(|object| object.name.as_str()).collect();
        let has_all_parts = |manifest: Manifest| {
            let is_missing = |part: &&BackupPart| !names.contains(&*format!("{}/{}", manifest.id, part.name));
            match manifest.parts.iter().find(is_missing) {
                Some(part) => Err(UnusableReason::Damaged(format!("{} is missing", part.name))),
                None => Ok(manifest),
            }
        };
        for Object { name, .. } in &objects {
            let Some((id, file)) = name.split_once('/') else {
                continue;
            };
            ids.insert(id.to_owned());
            let object = format!("{base}/{name}");
            if file == "manifest.json" {
                let manifest = match self.get(&object).await {
                    Ok(Some(text)) => Manifest::parse(&text).and_then(has_all_parts),
                    // The backup is being removed.
                    Ok(None) => continue,
                    Err(BackupError::Damaged { reason, .. }) => Err(UnusableReason::Damaged(reason)),
                    Err(error) => return Err(error),
                };
                match manifest {
                    Ok(manifest) => drop(contents.inventory.backups.insert(id.to_owned(), manifest)),
                    Err(unusable) => drop(contents.unusable.insert(id.to_owned(), unusable)),
                }
            } else if file == LONG_TERM_MARKER {
                contents.inventory.long_term.insert(id.to_owned());
            } else if file == "verified.json"
                && let Some(text) = self.get_if_intact(&object).await?
                && let Ok(verified) = serde_json::from_slice(&text)
            {
                // If this file cannot be parsed, the backup counts as unverified.
                contents.verified.insert(id.to_owned(), verified);
            }
        }
        let usable = &contents.inventory.backups;
        let unusable = &contents.unusable;
        let is_complete = |id: &String| usable.contains_key(id) || unusable.contains_key(id);
        contents.incomplete = ids.into_iter().filter(|id| !is_complete(id)).collect();
        Ok(contents)
    }

    /// Archives a segment. If the segment already exists, this succeeds only when the contents are identical.
    ///
    /// # Errors
    /// [`BackupError::Conflict`] if the contents differ, or an error from the object store.
    #[tracing::instrument(name = "upload_wal_segment", skip_all, fields(segment = %segment.name()))]
    pub async fn put_segment(&self, system_id: &str, segment: Segment, content: Bytes) -> Result<(), BackupError> {
        let packed = self.pack_segment(system_id, segment, content).await?;
        self.put_packed_segment(system_id, packed).await
    }

    /// Compresses and encrypts a segment. This writes nothing, so several segments can be packed at a time.
    pub(crate) async fn pack_segment(
        &self,
        system_id: &str,
        segment: Segment,
        content: Bytes,
    ) -> Result<PackedSegment, BackupError> {
        let name = segment_object(system_id, segment);
        let plain = content.clone();
        let compressed = run_blocking(move || gzip(&content)).await;
        let compressed = compressed.map_err(BackupError::file("compress", &name))?;
        let stored = self.encrypt(&name, compressed.into()).await?;
        Ok(PackedSegment { segment, plain, stored })
    }

    /// Archives a packed segment, like [`Self::put_segment`].
    pub(crate) async fn put_packed_segment(&self, system_id: &str, packed: PackedSegment) -> Result<(), BackupError> {
        let PackedSegment { segment, plain, stored } = packed;
        let name = segment_object(system_id, segment);
        if self.storage.create(&name, stored).await? {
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
        let name = segment_object(system_id, segment);
        let stored = self.get_required(&name).await?;
        let plain = run_blocking(move || gunzip(&stored, segment.size.bytes() + 1)).await;
        let damaged = |reason: String| BackupError::Damaged { what: name, reason };
        match plain {
            Ok(plain) if plain.len() as u64 == segment.size.bytes() => Ok(plain.into()),
            Ok(plain) => Err(damaged(format!("it has {} bytes", plain.len()))),
            Err(error) => Err(damaged(error.to_string())),
        }
    }

    /// Archives a timeline's history file.
    ///
    /// # Errors
    /// [`BackupError::Conflict`] if the repository has a different history for that timeline.
    pub async fn put_history(&self, system_id: &str, timeline: u32, text: Bytes) -> Result<(), BackupError> {
        self.put_immutable(&history_object(system_id, timeline), text).await
    }

    pub(crate) async fn history_text(&self, system_id: &str, timeline: u32) -> Result<Bytes, BackupError> {
        self.get_required(&history_object(system_id, timeline)).await
    }

    pub(crate) async fn intact_history_text(
        &self,
        system_id: &str,
        timeline: u32,
    ) -> Result<Option<Bytes>, BackupError> {
        self.get_if_intact(&history_object(system_id, timeline)).await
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

    /// Returns whether a lifecycle rule has made a backup's database unreadable.
    pub(crate) async fn is_backup_cold(&self, backup: &Manifest) -> bool {
        let Some(part) = backup.parts.first() else {
            return false;
        };
        self.is_cold(&format!("{}/base/{}/{}", backup.system_id, backup.id, part.name))
            .await
    }

    pub(crate) async fn put_manifest(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let text = serde_json::to_vec_pretty(manifest).map_err(BackupError::other)?;
        let name = format!("{}/base/{}/manifest.json", manifest.system_id, manifest.id);
        self.put_immutable(&name, text.into()).await
    }

    /// Records that a backup has been verified.
    ///
    /// # Errors
    /// Fails if the repository cannot be written.
    pub async fn set_verified(&self, manifest: &Manifest, verified: &Verified) -> Result<(), BackupError> {
        let text = serde_json::to_vec(verified).map_err(BackupError::other)?;
        let name = format!("{}/base/{}/verified.json", manifest.system_id, manifest.id);
        self.put_overwrite(&name, text.into()).await
    }

    /// Withdraws the record that a backup has been verified.
    ///
    /// # Errors
    /// Fails if the repository cannot be written.
    pub async fn clear_verified(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let name = format!("{}/base/{}/verified.json", manifest.system_id, manifest.id);
        self.remove(&name).await
    }

    pub(crate) async fn set_long_term(&self, system_id: &str, id: &str) -> Result<(), BackupError> {
        let name = format!("{system_id}/base/{id}/{LONG_TERM_MARKER}");
        self.put_if_absent(&name, Bytes::from_static(b"{}")).await.map(drop)
    }

    /// Removes a backup. The manifest is removed first, so that a partly removed backup does not look complete.
    pub(crate) async fn remove_backup(&self, system_id: &str, id: &str) -> Result<(), BackupError> {
        let dir = format!("{system_id}/base/{id}");
        self.remove(&format!("{dir}/manifest.json")).await?;
        self.storage.remove_directory(&dir).await
    }

    pub(crate) async fn remove_segment(&self, system_id: &str, segment: Segment) -> Result<(), BackupError> {
        self.remove(&format!("{system_id}/wal/{}", segment.object_name())).await
    }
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
