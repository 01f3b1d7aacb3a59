//! Stores the tar archive of a data directory as compressed parts, and unpacks it. A part is small enough to be held in
//! memory, so its upload can be retried.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::run_blocking;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::base_stream::{self, BaseSummary};
use crate::manifest::{BackupPart, Compression, Manifest};
use crate::{BackupError, BackupRepository, ProgressFn, RestoreProgress};

/// The largest part. A failed upload repeats at most this much.
const MAX_PART_BYTES: usize = 8 << 20;
/// The size of the first part, which the slowest supported target takes in about a minute.
const MIN_PART_BYTES: usize = 512 << 10;
/// The copy pauses while a part is uploaded, and TCP ends a connection that takes no data for two minutes.
const PART_UPLOAD_TIME: Duration = Duration::from_secs(20);
/// Number of parts queued between packing and transfer. Each is held in memory.
const PART_QUEUE_CAPACITY: usize = 1;
const READ_BUFFER_BYTES: usize = 256 << 10;
const ZSTD_LEVEL: i32 = 1;

pub(crate) fn sha256(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}

/// Uploads the output of `pg_basebackup`. Returns the parts, and the result of checking their content.
pub(crate) async fn upload(
    repository: &BackupRepository,
    system_id: &str,
    id: &str,
    tar: File,
    compression: Compression,
) -> Result<(Vec<BackupPart>, io::Result<BaseSummary>), BackupError> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(PART_QUEUE_CAPACITY);
    let part_bytes = watch::Sender::new(MIN_PART_BYTES);
    let writer = PartWriter {
        sender,
        part_bytes: part_bytes.subscribe(),
        buffer: Vec::new(),
    };
    let packing = run_blocking(move || pack(tar, writer, compression));
    // If the upload fails, the receiver is dropped, which stops the packing.
    let sending = async move {
        let mut parts = Vec::new();
        while let Some(content) = receiver.recv().await {
            let part = BackupPart {
                name: format!("data.{:04}", parts.len()),
                bytes: content.len() as u64,
                sha256: sha256(&content),
            };
            let started = Instant::now();
            repository.put_part(system_id, id, &part.name, content).await?;
            part_bytes.send_replace(next_part_bytes(part.bytes, started.elapsed()));
            parts.push(part);
        }
        Ok::<_, BackupError>(parts)
    };
    let (checked, sent) = tokio::join!(packing, sending);
    Ok((sent?, checked))
}

fn next_part_bytes(uploaded: u64, elapsed: Duration) -> usize {
    let fitting = u128::from(uploaded) * PART_UPLOAD_TIME.as_millis() / elapsed.as_millis().max(1);
    usize::try_from(fitting).map_or(MAX_PART_BYTES, |bytes| bytes.clamp(MIN_PART_BYTES, MAX_PART_BYTES))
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
    let compression = manifest.compression();
    let unpacking = run_blocking(move || unpack(receiver, compression, &to));
    let (unpacked, fetched) = tokio::join!(unpacking, fetch(repository, manifest, Some(sender), report));
    fetched?;
    unpacked.map_err(BackupError::file("unpack", dir))
}

fn pack(tar: File, writer: PartWriter, compression: Compression) -> io::Result<BaseSummary> {
    let check_into = |copy: &mut dyn Write| {
        let tee = Tee { source: tar, copy };
        base_stream::check(BufReader::with_capacity(READ_BUFFER_BYTES, tee))
    };
    let (summary, mut writer) = match compression {
        Compression::Gzip => {
            let mut encoder = GzEncoder::new(writer, flate2::Compression::fast());
            (check_into(&mut encoder)?, encoder.finish()?)
        }
        Compression::Zstd => {
            let mut encoder = zstd::Encoder::new(writer, ZSTD_LEVEL)?;
            (check_into(&mut encoder)?, encoder.finish()?)
        }
    };
    writer.send_part()?;
    Ok(summary)
}

fn unpack(receiver: mpsc::Receiver<Bytes>, compression: Compression, dir: &Path) -> io::Result<()> {
    let reader = PartReader {
        receiver,
        buffer: Bytes::new(),
    };
    let tar: Box<dyn Read> = match compression {
        Compression::Gzip => Box::new(GzDecoder::new(reader)),
        Compression::Zstd => Box::new(zstd::Decoder::new(reader)?),
    };
    let mut archive = tar::Archive::new(tar);
    archive.set_preserve_permissions(true);
    archive.unpack(dir)
}

/// Writes a copy of everything that is read.
struct Tee<'a> {
    source: File,
    copy: &'a mut dyn Write,
}

impl Read for Tee<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(into)?;
        self.copy.write_all(&into[..count])?;
        Ok(count)
    }
}

struct PartWriter {
    sender: mpsc::Sender<Bytes>,
    part_bytes: watch::Receiver<usize>,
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
        let part_bytes = *self.part_bytes.borrow();
        let taken = bytes.len().min(part_bytes.saturating_sub(self.buffer.len()).max(1));
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.buffer.len() >= part_bytes {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_target_gets_smaller_parts() {
        let after = |bytes: usize, seconds| next_part_bytes(bytes as u64, Duration::from_secs(seconds));
        assert_eq!(after(MIN_PART_BYTES, 0), MAX_PART_BYTES);
        assert_eq!(after(MAX_PART_BYTES, 80), MAX_PART_BYTES / 4);
        assert_eq!(after(MIN_PART_BYTES, 64), MIN_PART_BYTES);
    }
}
