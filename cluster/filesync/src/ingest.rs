//! The write path: splits incoming data into chunks, stores and replicates them, and proposes the manifest change.

use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use conclave_cluster_state::files::{
    Entry, Expected, FileEntry, FilePath, FilesCommand, LinkTarget, Modified, StagedSetId, Step,
};
use conclave_cluster_state::{Command, Response};
use conclave_consensus::SharedStateLog;
use tokio::sync::mpsc;

use crate::FileSyncError;
use crate::chunk::{Chunk, ChunkedContent, ChunkingError, split_into_chunks};
use crate::error::parse_path;
use crate::store::Lease;
use crate::transfer::ChunkReplicator;

/// Size of a batch of chunks that is stored and sent together. Larger batches need fewer syncs but more memory.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_CHUNKS: usize = 1000;
/// Maximum size of the part of a change that goes into one Raft log entry.
const STEP_BYTES: usize = 900 << 10;
/// Estimated size of a manifest entry in the Raft log, excluding its path.
const ENTRY_BYTES: usize = 160;

/// Splits files into chunks and sends the chunks on in batches. The methods block.
pub(crate) struct ChunkBatcher {
    batches: mpsc::Sender<Vec<Chunk>>,
    batch: Vec<Chunk>,
    bytes: usize,
}

impl ChunkBatcher {
    /// Splits `source` into chunks and adds them to the current batch.
    pub(crate) fn add_file(&mut self, source: impl Read) -> Result<ChunkedContent, ChunkingError> {
        split_into_chunks(source, |chunk| {
            self.bytes += chunk.bytes.len();
            self.batch.push(chunk);
            self.bytes < BATCH_BYTES && self.batch.len() < BATCH_CHUNKS || self.flush()
        })
    }

    fn flush(&mut self) -> bool {
        self.bytes = 0;
        self.batches.blocking_send(std::mem::take(&mut self.batch)).is_ok()
    }

    fn finish(mut self) {
        if !self.batch.is_empty() {
            // If the send fails, the receiver has stopped and reports its own error.
            let _taken = self.flush();
        }
    }
}

/// Runs the blocking function `work` and replicates the chunks that it produces until all are on a majority of the
/// nodes. Memory use is bounded by a few batches. The returned leases protect the chunks from garbage collection.
pub(crate) async fn ingest<T: Send + 'static>(
    mut replicator: ChunkReplicator,
    work: impl FnOnce(&mut ChunkBatcher) -> Result<T, FileSyncError> + Send + 'static,
) -> Result<(T, Vec<Lease>), FileSyncError> {
    let (batches, mut receiver) = mpsc::channel(1);
    let worker = tokio::task::spawn_blocking(move || {
        let mut batcher = ChunkBatcher {
            batches,
            batch: Vec::new(),
            bytes: 0,
        };
        let output = work(&mut batcher)?;
        batcher.finish();
        Ok(output)
    });
    let mut accepted = true;
    while accepted && let Some(batch) = receiver.recv().await {
        accepted = replicator.add(batch).await;
    }
    drop(receiver);
    let output = worker.await.unwrap_or(Err(FileSyncError::Interrupted));
    if !accepted {
        // The local disk error is the cause to report. The interruption of `work` is only its consequence.
        return replicator.finish().await.and(Err(FileSyncError::Interrupted));
    }
    let output = output?;
    Ok((output, replicator.finish().await?))
}

pub(crate) fn chunking_error(path: &FilePath, error: ChunkingError) -> FileSyncError {
    match error {
        ChunkingError::Read(source) => FileSyncError::system("read", path.to_string())(source),
        ChunkingError::TooLarge => FileSyncError::Rejected(
            path.to_string(),
            "the file is larger than 455 GiB and has too many chunks",
        ),
        ChunkingError::Cancelled => FileSyncError::Interrupted,
    }
}

/// Returns the total size of the files in a directory, or the size of a single file.
pub(crate) fn total_file_size(source_path: &Path) -> Result<u64, FileSyncError> {
    let mut bytes = 0u64;
    let mut pending = vec![source_path.to_owned()];
    while let Some(local_path) = pending.pop() {
        let metadata = local_path
            .symlink_metadata()
            .map_err(FileSyncError::system("inspect", &local_path))?;
        if metadata.is_dir() {
            let children = std::fs::read_dir(&local_path).map_err(FileSyncError::system("list", &local_path))?;
            for child in children {
                pending.push(child.map_err(FileSyncError::system("list", &local_path))?.path());
            }
        } else if metadata.is_file() {
            bytes = bytes.saturating_add(metadata.len());
        }
    }
    Ok(bytes)
}

/// Reads a directory or file outside the tree, and returns its contents as manifest entries at and below `root`.
pub(crate) fn collect_entries(
    batcher: &mut ChunkBatcher,
    source_path: &Path,
    root: &FilePath,
) -> Result<Vec<(FilePath, Entry)>, FileSyncError> {
    let mut entries = Vec::new();
    let mut pending = vec![(source_path.to_owned(), root.clone())];
    while let Some((local_path, path)) = pending.pop() {
        let metadata = local_path
            .symlink_metadata()
            .map_err(FileSyncError::system("inspect", &local_path))?;
        let mode = metadata.mode() & 0o777;
        let entry = if metadata.is_symlink() {
            let target =
                std::fs::read_link(&local_path).map_err(FileSyncError::system("read the link", &local_path))?;
            Entry::Symlink {
                target: LinkTarget::new(target.as_os_str().as_bytes()),
            }
        } else if metadata.is_file() {
            let file = std::fs::File::open(&local_path).map_err(FileSyncError::system("open", &local_path))?;
            let chunked = batcher.add_file(file).map_err(|error| chunking_error(&path, error))?;
            let modified = Modified {
                seconds: metadata.mtime(),
                nanoseconds: u32::try_from(metadata.mtime_nsec()).unwrap_or_default(),
            };
            Entry::File(file_entry(chunked, mode, modified))
        } else if metadata.is_dir() {
            let names = std::fs::read_dir(&local_path)
                .and_then(|entries| {
                    entries
                        .map(|entry| entry.map(|entry| entry.file_name()))
                        .collect::<std::io::Result<Vec<_>>>()
                })
                .map_err(FileSyncError::system("list", &local_path))?;
            for name in names {
                let child = path.join(name.as_bytes()).map_err(|fault| FileSyncError::Path {
                    path: local_path.join(&name).display().to_string(),
                    fault,
                })?;
                pending.push((local_path.join(std::ffi::OsString::from_vec(name.into_vec())), child));
            }
            Entry::Directory { mode }
        } else {
            let reason = "it is not a regular file, directory or symbolic link";
            return Err(FileSyncError::Rejected(path.to_string(), reason));
        };
        if let Entry::Symlink { target } = &entry
            && !target.stays_inside(&path)
        {
            let reason = "the symbolic link points out of the resource tree";
            return Err(FileSyncError::Rejected(path.to_string(), reason));
        }
        entries.push((path, entry));
    }
    entries.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(entries)
}

/// Gives an entry the mode and the time of its original, if both are files or both are directories.
pub(crate) fn restore_metadata(entry: &mut Entry, original: &Entry) {
    match (entry, original) {
        (Entry::File(file), Entry::File(original)) => {
            file.mode = original.mode & 0o777;
            file.modified.seconds = original.modified.seconds;
            file.modified.nanoseconds = original.modified.nanoseconds.min(999_999_999);
        }
        (Entry::Directory { mode }, Entry::Directory { mode: original }) => *mode = original & 0o777,
        _ => {}
    }
}

pub(crate) fn file_entry(chunked: ChunkedContent, mode: u32, modified: Modified) -> FileEntry {
    FileEntry {
        content: chunked.content,
        layout: chunked.layout,
        size: chunked.size,
        mode,
        modified,
    }
}

/// Commits the steps as one change, split over as many Raft log entries as necessary. Returns the new manifest version.
pub(crate) async fn commit(consensus: &SharedStateLog, steps: Vec<Step>) -> Result<u64, FileSyncError> {
    let mut parts = split_steps(steps);
    let last = parts.pop().unwrap_or_default();
    let mut set = None;
    for (part, steps) in (0u32..).zip(parts) {
        let set = *set.get_or_insert_with(|| StagedSetId(uuid::Uuid::new_v4()));
        propose(consensus, FilesCommand::Stage { set, part, steps }).await?;
    }
    let change = FilesCommand::Change {
        set,
        steps: last,
        unix_ms: Some(conclave_runtime::clock::now().as_millisecond()),
    };
    propose(consensus, change).await
}

async fn propose(consensus: &SharedStateLog, command: FilesCommand) -> Result<u64, FileSyncError> {
    match consensus.propose(Command::Files(command)).await? {
        Response::FilesChanged(version) => Ok(version),
        _ => Err(FileSyncError::Remote(
            "the leader did not return the manifest version".into(),
        )),
    }
}

/// Splits the steps into parts of bounded size.
fn split_steps(steps: Vec<Step>) -> Vec<Vec<Step>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    let mut add = |step: Step, size: usize| {
        if bytes + size > STEP_BYTES && !part.is_empty() {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
        bytes += size;
        part.push(step);
    };
    for step in steps {
        match step {
            Step::ReplaceTree {
                root,
                entries,
                expected,
            } => {
                let mut entry_groups = entry_groups(entries).into_iter();
                let (entries, size) = entry_groups.next().unwrap_or_default();
                let replace_step = Step::ReplaceTree {
                    root: root.clone(),
                    entries,
                    expected,
                };
                add(replace_step, size);
                for (entries, size) in entry_groups {
                    let root = root.clone();
                    add(Step::ExtendTree { root, entries }, size);
                }
            }
            other => {
                let size = match &other {
                    Step::Put { path, .. } => path.as_bytes().len() + ENTRY_BYTES,
                    _ => 2 * ENTRY_BYTES,
                };
                add(other, size);
            }
        }
    }
    parts.push(part);
    parts
}

type EntryGroup = (Vec<(FilePath, Entry)>, usize);

fn entry_groups(entries: Vec<(FilePath, Entry)>) -> Vec<EntryGroup> {
    let mut entry_groups: Vec<EntryGroup> = Vec::new();
    for (path, entry) in entries {
        let size = path.as_bytes().len() + ENTRY_BYTES;
        match entry_groups.last_mut() {
            Some((entries, bytes)) if *bytes + size <= STEP_BYTES => {
                entries.push((path, entry));
                *bytes += size;
            }
            _ => entry_groups.push((vec![(path, entry)], size)),
        }
    }
    entry_groups
}

/// Returns a step that writes one entry.
pub(crate) fn put_step(path: FilePath, entry: Entry, expected: Expected) -> Step {
    Step::Put { path, entry, expected }
}

/// Returns a step that replaces the subtree at `root`, which is parsed first.
pub(crate) fn replace_tree_step(
    root: impl AsRef<[u8]>,
    entries: Vec<(FilePath, Entry)>,
    expected: Expected,
) -> Result<Step, FileSyncError> {
    Ok(Step::ReplaceTree {
        root: parse_path(root)?,
        entries,
        expected,
    })
}
