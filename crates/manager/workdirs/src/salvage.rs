//! Extracts a deployment's directories from a database that is no longer the cluster's.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use conclave_filesync::{ContentHash, FileSyncError, PACKS_DIR, chunk_hash, parse_path};
use conclave_runtime::block_on;
use conclave_store::{DirectoryHead, Store, StoredObject};
use conclave_trees::{Content, ContentReader, ObjectReader, OnConflict, WorkingCopy, WorkingCopyOptions};
use tokio::runtime::Handle;

use crate::storage::{database_error, decode_tree};
use crate::{AREA, Result};

/// Reads objects from several databases, and from the packs on this node's disk, including quarantined ones.
pub struct Salvage {
    stores: Vec<Store>,
    packs: HashMap<String, Vec<PathBuf>>,
    runtime: Handle,
}

fn list_directory(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths = match directory.read_dir() {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    paths.map_err(FileSyncError::system("list", directory))
}

fn find_packs(data_dir: &Path) -> Result<HashMap<String, Vec<PathBuf>>> {
    let resources = data_dir.join("resources");
    let mut files = list_directory(&resources.join(PACKS_DIR))?;
    for acceptance in list_directory(&resources.join("quarantine"))? {
        files.extend(list_directory(&acceptance.join(PACKS_DIR))?);
    }
    files.extend(list_directory(&data_dir.join("files/quarantine"))?);
    let mut packs: HashMap<String, Vec<PathBuf>> = HashMap::new();
    for file in files {
        // The node's quarantine replaces each slash of a path with `%`.
        let path = file.to_string_lossy();
        let name = path.rsplit(['/', '%']).next().unwrap_or_default().to_owned();
        packs.entry(name).or_default().push(file);
    }
    Ok(packs)
}

impl Salvage {
    /// Locates the packs. A later store is asked only for the objects that the earlier ones lack.
    pub fn new(stores: Vec<Store>, data_dir: &Path) -> Result<Self> {
        Ok(Self {
            stores,
            packs: find_packs(data_dir)?,
            runtime: Handle::current(),
        })
    }

    /// Writes the directories into the empty directory `destination`. Returns the paths of the files that were left
    /// out because their contents are gone. This function blocks.
    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub fn extract(&self, head: &DirectoryHead, destination: &Path) -> Result<Vec<String>> {
        let mut entries = decode_tree(&head.tree)?.entries(self)?;
        let mut missing = Vec::new();
        for (path, entry) in entries.clone() {
            if let Some(file) = entry.file()
                && !self.has_content(Content::of(file))?
            {
                entries.remove(&path);
                missing.push(path.to_string());
            }
        }
        let state_dir = destination.join(".state");
        let mut copy = WorkingCopy::new(WorkingCopyOptions {
            directory: destination.to_owned(),
            state_dir: state_dir.clone(),
            public_path: parse_path(AREA)?,
            owner: None,
            is_excluded: |name| name == b".state",
            node: String::new(),
        });
        copy.pull(&entries, self, OnConflict::KeepLocal)?;
        conclave_runtime::remove_tree(&state_dir).map_err(FileSyncError::system("remove", &state_dir))?;
        Ok(missing)
    }

    fn has_content(&self, content: Content) -> Result<bool> {
        let read = ContentReader::new(self, [content]).and_then(|mut reader| {
            reader.next(content.size, |source| {
                io::copy(source, &mut io::sink()).map_err(FileSyncError::system("read", "a stored file"))
            })
        });
        match read {
            Err(FileSyncError::ContentMissing(_)) => Ok(false),
            read => read.map(|_| true),
        }
    }

    /// Returns every version of an object's bytes that can be read. They are not verified.
    fn candidates(&self, object: StoredObject) -> Vec<Vec<u8>> {
        let mut candidates = Vec::from_iter(object.content);
        let files = object.pack.and_then(|pack| self.packs.get(&pack));
        for path in files.into_iter().flatten() {
            let mut bytes = vec![0; object.length as usize];
            match File::open(path).and_then(|file| file.read_exact_at(&mut bytes, object.start as u64)) {
                Ok(()) => candidates.push(bytes),
                Err(error) => tracing::warn!(%error, path = %path.display(), "failed to read a pack"),
            }
        }
        candidates
    }
}

impl ObjectReader for Salvage {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        let mut verified: HashMap<ContentHash, Bytes> = HashMap::new();
        for store in &self.stores {
            let needed = hashes.iter().filter(|hash| !verified.contains_key(hash));
            let keys: Vec<&[u8]> = needed.map(|hash| hash.0.as_slice()).collect();
            if keys.is_empty() {
                break;
            }
            let objects = block_on(&self.runtime, store.objects_get(&keys))?.map_err(database_error)?;
            for bytes in objects.into_iter().flat_map(|object| self.candidates(object)) {
                verified.insert(chunk_hash(&bytes), bytes.into());
            }
        }
        let missing = |hash| FileSyncError::ContentMissing(format!("the directory object {hash}"));
        hashes
            .iter()
            .map(|hash| verified.get(hash).cloned().ok_or_else(|| missing(hash)))
            .collect()
    }
}
