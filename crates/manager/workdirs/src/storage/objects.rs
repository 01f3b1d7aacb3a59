//! Reads and writes objects. A small batch goes into the database, and a large one into a pack.

use std::collections::HashMap;
use std::io::Cursor;

use bytes::Bytes;
use conclave_filesync::{ContentHash, Expected, ExternalChunks, FileReader, FileSyncError, PACKS_DIR, chunk_hash};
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

pub(super) fn keys(hashes: &[ContentHash]) -> Vec<&[u8]> {
    hashes.iter().map(|hash| hash.0.as_slice()).collect()
}

impl Storage {
    /// Returns whether a pack exists. It may not if the database was restored without the files.
    pub(super) fn has_pack(&self, name: &str) -> Result<bool> {
        let path = pack_path(name);
        if self.files.entry(&path).is_none() {
            self.wait(self.files.catch_up())?;
        }
        Ok(self.files.entry(&path).is_some())
    }

    fn read_pack_range(&self, pack: &str, start: i32, end: i32) -> Result<Vec<u8>> {
        if !self.has_pack(pack)? {
            return Err(FileSyncError::ContentMissing(pack_path(pack)));
        }
        self.wait(async {
            let reader = self.files.open(pack_path(pack)).await?;
            read_range(&reader, start, end).await
        })
    }
}

pub(super) async fn read_range(pack: &FileReader, start: i32, end: i32) -> Result<Vec<u8>> {
    let stream = pack.read_range(start as u64, (end - start) as u64);
    let pieces: Vec<Bytes> = stream.try_collect().await?;
    Ok(pieces.concat())
}

/// Reads the bytes between two offsets of the pack with a name.
type ReadPack<'a> = dyn Fn(&str, i32, i32) -> Result<Vec<u8>> + 'a;

/// Reads neighbouring objects of one pack.
fn read_packed(pack: &str, objects: &[StoredObject], read_pack: &ReadPack<'_>) -> Result<Vec<Bytes>> {
    let start = objects.first().map_or(0, |first| first.start);
    let end = objects
        .iter()
        .map(|object| object.start + object.length)
        .max()
        .unwrap_or(start);
    let range = match read_pack(pack, start, end) {
        // The damage may be in a gap between the objects.
        Err(FileSyncError::ContentMissing(_)) if objects.len() > 1 => {
            let (left, right) = objects.split_at(objects.len() / 2);
            let mut contents = read_packed(pack, left, read_pack)?;
            contents.extend(read_packed(pack, right, read_pack)?);
            return Ok(contents);
        }
        read => read?,
    };
    let extract = |object: &StoredObject| {
        let offset = (object.start - start) as usize;
        range
            .get(offset..offset + object.length as usize)
            .map(Bytes::copy_from_slice)
    };
    Ok(objects.iter().filter_map(extract).collect())
}

impl ObjectReader for Storage {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        let keys = keys(hashes);
        let rows = self.query(|| self.store.objects_get(&keys))?;
        assemble(hashes, rows, &|pack, start, end| self.read_pack_range(pack, start, end))
    }
}

/// Returns the verified contents of the objects with these rows, in the order of `hashes`.
pub(super) fn assemble(
    hashes: &[ContentHash],
    mut rows: Vec<StoredObject>,
    read_pack: &ReadPack<'_>,
) -> Result<Vec<Bytes>> {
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
            objects.extend(read_packed(pack, neighbours, read_pack)?);
        }
    }
    // A damaged object has another hash, and so counts as missing.
    let verified: HashMap<ContentHash, Bytes> = objects.into_iter().map(|bytes| (chunk_hash(&bytes), bytes)).collect();
    let missing = |hash| FileSyncError::ContentMissing(format!("the directory object {hash}"));
    hashes
        .iter()
        .map(|hash| verified.get(hash).cloned().ok_or_else(|| missing(hash)))
        .collect()
}

impl ObjectStore for Storage {
    #[expect(clippy::disallowed_methods, reason = "`not_reusable` checks the known objects")]
    fn reserve(&self, hashes: &[ContentHash]) -> Result<Vec<ContentHash>> {
        let keys = keys(hashes);
        let known = self.query(|| self.store.objects_reserve(&keys))?;
        self.not_reusable(hashes, &known)
    }

    fn write(&self, objects: Vec<Bytes>) -> Result<()> {
        let total: usize = objects.iter().map(Bytes::len).sum();
        if total >= MIN_PACK_BYTES {
            self.files.check_file_space(total as u64)?;
        } else if let Some(data_dir) = self.files.resources_dir().parent() {
            conclave_filesync::check_directory_space(data_dir, total as u64)?;
        }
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
