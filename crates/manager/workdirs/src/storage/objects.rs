//! Reads and writes objects. A small batch goes into the database, and a large one into a pack.

use std::collections::HashMap;
use std::io::Cursor;

use bytes::Bytes;
use conclave_filesync::{ContentHash, Expected, ExternalChunks, FileSyncError, PACKS_DIR, chunk_hash};
use conclave_store::StoredObject;
use conclave_trees::{ObjectReader, ObjectStore};
use futures::TryStreamExt;

use super::Storage;
use crate::Result;

/// The smallest pack. It bounds the number of manifest entries by the amount of data.
const MIN_PACK_BYTES: usize = 512 << 10;
/// Objects of a pack that are at most this far apart are read together.
const MAX_GAP_BYTES: i32 = 256 << 10;

pub(super) fn pack_path(name: &str) -> String {
    format!("{PACKS_DIR}/{name}")
}

/// Returns the epoch in which a pack was begun. Its name is `EPOCH-ID`.
pub(super) fn pack_epoch(name: &str) -> Option<i64> {
    name.split_once('-')?.0.parse().ok()
}

fn keys(hashes: &[ContentHash]) -> Vec<&[u8]> {
    hashes.iter().map(|hash| hash.0.as_slice()).collect()
}

impl Storage {
    /// Returns whether a pack exists. It may not if the database was restored without the files.
    fn has_pack(&self, name: &str) -> Result<bool> {
        let path = pack_path(name);
        if self.files.entry(&path).is_none() {
            self.wait(self.files.catch_up())?;
        }
        Ok(self.files.entry(&path).is_some())
    }

    /// Returns whether a pack exists and has its contents, which a lost disk may have taken.
    fn is_pack_readable(&self, name: &str) -> Result<bool> {
        match self.read_pack_range(name, 0, 1) {
            Err(FileSyncError::ContentMissing(_)) => Ok(false),
            read => read.map(|_| true),
        }
    }

    fn read_pack_range(&self, pack: &str, start: i32, end: i32) -> Result<Vec<u8>> {
        if !self.has_pack(pack)? {
            return Err(FileSyncError::ContentMissing(pack_path(pack)));
        }
        let pieces: Vec<Bytes> = self.wait(async {
            let reader = self.files.open(pack_path(pack)).await?;
            reader
                .read_range(start as u64, (end - start) as u64)
                .try_collect()
                .await
        })?;
        Ok(pieces.concat())
    }

    /// Reads neighbouring objects of one pack.
    fn read_packed(&self, pack: &str, objects: &[StoredObject]) -> Result<Vec<Bytes>> {
        let start = objects.first().map_or(0, |first| first.start);
        let end = objects
            .iter()
            .map(|object| object.start + object.length)
            .max()
            .unwrap_or(start);
        let range = self.read_pack_range(pack, start, end)?;
        let extract = |object: &StoredObject| {
            let offset = (object.start - start) as usize;
            range
                .get(offset..offset + object.length as usize)
                .map(Bytes::copy_from_slice)
        };
        Ok(objects.iter().filter_map(extract).collect())
    }
}

impl ObjectReader for Storage {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        let keys = keys(hashes);
        let mut rows = self.query(|| self.store.objects_get(&keys))?;
        let mut objects: Vec<Bytes> = rows
            .iter_mut()
            .filter_map(|row| row.content.take())
            .map(Bytes::from)
            .collect();
        let are_neighbours = |left: &StoredObject, right: &StoredObject| {
            left.pack == right.pack && right.start - left.start - left.length <= MAX_GAP_BYTES
        };
        for neighbours in rows.chunk_by(are_neighbours) {
            if let Some(pack) = &neighbours[0].pack {
                objects.extend(self.read_packed(pack, neighbours)?);
            }
        }
        // A damaged object has another hash, and so counts as missing.
        let verified: HashMap<ContentHash, Bytes> =
            objects.into_iter().map(|bytes| (chunk_hash(&bytes), bytes)).collect();
        let missing = |hash| FileSyncError::ContentMissing(format!("the directory object {hash}"));
        hashes
            .iter()
            .map(|hash| verified.get(hash).cloned().ok_or_else(|| missing(hash)))
            .collect()
    }
}

impl ObjectStore for Storage {
    fn reserve(&self, hashes: &[ContentHash]) -> Result<Vec<ContentHash>> {
        let keys = keys(hashes);
        let known = self.query(|| self.store.objects_reserve(&keys))?;
        let mut packs: HashMap<&String, bool> = known.values().flatten().map(|pack| (pack, false)).collect();
        for (pack, is_readable) in &mut packs {
            *is_readable = self.is_pack_readable(pack)?;
        }
        let is_missing = |hash: &ContentHash| match known.get(hash.0.as_slice()) {
            None => true,
            Some(pack) => pack.as_ref().is_some_and(|pack| !packs[pack]),
        };
        Ok(hashes.iter().copied().filter(is_missing).collect())
    }

    fn write(&self, objects: Vec<Bytes>) -> Result<()> {
        let total: usize = objects.iter().map(Bytes::len).sum();
        self.files.check_file_space(total as u64)?;
        let mut epoch = None;
        let mut pack = None;
        if total >= MIN_PACK_BYTES {
            let begun = epoch.insert(self.query(|| self.store.objects_epoch())?);
            let name = pack.insert(format!("{begun}-{}", uuid::Uuid::new_v4().simple()));
            let content = Cursor::new(objects.concat());
            self.wait(
                self.files
                    .put_file(pack_path(name), content, 0o600, None, Expected::Anything),
            )?;
        }
        let mut rows = Vec::with_capacity(objects.len());
        let mut start = 0;
        for object in objects {
            let length = object.len() as i32;
            rows.push(StoredObject {
                hash: chunk_hash(&object).0.to_vec(),
                content: pack.is_none().then(|| object.to_vec()),
                pack: pack.clone(),
                start,
                length,
            });
            start += length;
        }
        self.query(|| self.store.objects_put(&rows, epoch))
    }
}

#[async_trait::async_trait]
impl ExternalChunks for Storage {
    async fn read(&self, hashes: Vec<ContentHash>) -> Result<Vec<Bytes>> {
        self.run(move |storage| ObjectReader::read(storage, &hashes)).await
    }
}
