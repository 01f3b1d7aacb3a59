//! Packs a data directory into a gzipped tar archive that is split into parts, and unpacks it. A part is small enough
//! to be held in memory, so its upload can be retried.

use std::io::{self, Read, Write};
use std::path::Path;

use bytes::Bytes;
use conclave_runtime::run_blocking;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

use crate::manifest::{BackupPart, Manifest};
use crate::{BackupError, BackupRepository, ProgressFn, RestoreProgress};

/// The size of a part. A failed upload repeats at most this much.
const PART_BYTES: usize = 8 << 20;
/// Number of parts queued between packing and transfer. Each is held in memory.
const PART_QUEUE_CAPACITY: usize = 1;

pub(crate) fn sha256(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}

/// Packs a directory and uploads it to the repository. Returns the uploaded parts.
pub(crate) async fn upload(
    repository: &BackupRepository,
    system_id: &str,
    id: &str,
    dir: &Path,
) -> Result<Vec<BackupPart>, BackupError> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(PART_QUEUE_CAPACITY);
    let from = dir.to_owned();
    let packing = run_blocking(move || pack(&from, sender));
    // If the upload fails, the receiver is dropped, which stops the packing.
    let sending = async move {
        let mut parts = Vec::new();
        while let Some(content) = receiver.recv().await {
            let part = BackupPart {
                name: format!("data.{:04}", parts.len()),
                bytes: content.len() as u64,
                sha256: sha256(&content),
            };
            repository.put_part(system_id, id, &part.name, content).await?;
            parts.push(part);
        }
        Ok::<_, BackupError>(parts)
    };
    let (packed, sent) = tokio::join!(packing, sending);
    let parts = sent?;
    packed.map_err(BackupError::file("pack", dir))?;
    Ok(parts)
}

/// Downloads a backup's parts in order, and verifies each checksum before passing the part on.
async fn fetch(
    repository: &BackupRepository,
    manifest: &Manifest,
    sender: Option<mpsc::Sender<Bytes>>,
    report: &ProgressFn,
) -> Result<(), BackupError> {
    let total = manifest.stored_bytes();
    let mut done = 0;
    for part in &manifest.parts {
        report(RestoreProgress::Downloading { done, total });
        done += part.bytes;
        let content = repository.part(&manifest.system_id, &manifest.id, &part.name).await?;
        if content.len() as u64 != part.bytes || sha256(&content) != part.sha256 {
            return Err(BackupError::Damaged {
                what: format!("backup {}", manifest.id),
                reason: format!("the checksum of {} does not match", part.name),
            });
        }
        if let Some(sender) = &sender
            && sender.send(content).await.is_err()
        {
            // Unpacking has failed and reports its own error.
            return Ok(());
        }
    }
    Ok(())
}

/// Reads a backup back from the repository and verifies its checksums.
pub(crate) async fn verify_checksums(repository: &BackupRepository, manifest: &Manifest) -> Result<(), BackupError> {
    fetch(repository, manifest, None, &|_| {}).await
}

/// Downloads a backup and unpacks its data directory into `dir`.
pub(crate) async fn download(
    repository: &BackupRepository,
    manifest: &Manifest,
    dir: &Path,
    report: &ProgressFn,
) -> Result<(), BackupError> {
    let (sender, receiver) = mpsc::channel(PART_QUEUE_CAPACITY);
    let to = dir.to_owned();
    let unpacking = run_blocking(move || unpack(receiver, &to));
    let (unpacked, fetched) = tokio::join!(unpacking, fetch(repository, manifest, Some(sender), report));
    fetched?;
    unpacked.map_err(BackupError::file("unpack", dir))
}

fn pack(dir: &Path, sender: mpsc::Sender<Bytes>) -> io::Result<()> {
    let writer = PartWriter {
        sender,
        buffer: Vec::new(),
    };
    let mut tar = tar::Builder::new(GzEncoder::new(writer, Compression::fast()));
    tar.follow_symlinks(false);
    tar.append_dir_all("", dir)?;
    let mut writer = tar.into_inner()?.finish()?;
    writer.send_part()
}

fn unpack(receiver: mpsc::Receiver<Bytes>, dir: &Path) -> io::Result<()> {
    let reader = PartReader {
        receiver,
        buffer: Bytes::new(),
    };
    let mut archive = tar::Archive::new(GzDecoder::new(reader));
    archive.set_preserve_permissions(true);
    archive.unpack(dir)
}

struct PartWriter {
    sender: mpsc::Sender<Bytes>,
    buffer: Vec<u8>,
}

impl PartWriter {
    fn send_part(&mut self) -> io::Result<()> {
        let buffer = std::mem::take(&mut self.buffer);
        if buffer.is_empty() {
            return Ok(());
        }
        let broken_pipe = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        self.sender.blocking_send(buffer.into()).map_err(broken_pipe)
    }
}

impl Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.buffer.len() == PART_BYTES {
            self.send_part()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct PartReader {
    receiver: mpsc::Receiver<Bytes>,
    buffer: Bytes,
}

impl Read for PartReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() {
            self.buffer = self.receiver.blocking_recv().unwrap_or_default();
        }
        let taken = self.buffer.split_to(self.buffer.len().min(into.len()));
        into[..taken.len()].copy_from_slice(&taken);
        Ok(taken.len())
    }
}
