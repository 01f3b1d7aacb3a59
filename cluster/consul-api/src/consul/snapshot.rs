//! `/v1/snapshot`: saves and restores the key-value store as an archive (docs/reference/consul.md#operator).
//!
//! The archive contains keys, values and flags. Sessions, locks and registrations belong to the clients that created
//! them and are not restored. Raft's own snapshots are a separate mechanism.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use conclave_cluster_state::consul::{ConsulCommand, ConsulResponse, ConsulState, KvOp, KvWrite};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::Api;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;

/// Maximum size of an archive, both compressed and unpacked. A larger store is not saved either.
pub(super) const MAX_ARCHIVE_BYTES: usize = 1 << 30;
/// Keys up to this size are restored atomically, in a single Raft log entry.
const MAX_ATOMIC_BYTES: usize = 40 << 20;
/// The size of each log entry in a larger restore.
const BATCH_BYTES: usize = 1 << 20;
/// The bytes that a log entry needs for a key in addition to its name and value.
const KEY_OVERHEAD_BYTES: usize = 32;
const META: &str = "meta.json";
const STATE: &str = "state.bin";
const SUMS: &str = "SHA256SUMS";
/// The format version of `state.bin`.
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Meta {
    version: u32,
    index: u64,
    size: usize,
}

/// The reason why an archive cannot be restored.
#[derive(Debug, thiserror::Error)]
enum InvalidArchive {
    #[error("failed to decompress snapshot: {0}")]
    Unreadable(#[from] std::io::Error),
    #[error("failed to read snapshot file: {0} is missing")]
    Missing(&'static str),
    #[error("failed checking integrity of snapshot: hash of {0} does not match")]
    ChecksumMismatch(&'static str),
    #[error("failed to read snapshot file: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("failed to read snapshot file: its version {0} is not known")]
    Version(u32),
    #[error("failed to restore snapshot: it unpacks to more than {} MiB", .0 >> 20)]
    TooLarge(usize),
}

pub(super) async fn save(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let consistency = api.confirm(request).await?;
    let state = api.state();
    let index = state.consul().kv().index().max(1);
    let archive = api
        .compute(move || pack(state.consul(), MAX_ARCHIVE_BYTES))
        .await?
        .map_err(|error| ApiError::Failed(format!("failed to write snapshot: {error}")))?;
    let response =
        ApiResponse::with_content_type("application/x-gzip", archive).with_header("x-consul-index", &index.to_string());
    // The archive is already compressed.
    Ok(api
        .with_consistency_headers(response, consistency)
        .with_header("content-encoding", "identity"))
}

pub(super) async fn restore(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let archive = request.body.clone();
    let entries = api
        .compute(move || unpack(&archive, MAX_ARCHIVE_BYTES))
        .await?
        .map_err(|invalid| ApiError::Failed(invalid.to_string()))?;
    if entries.iter().map(entry_bytes).sum::<usize>() <= MAX_ATOMIC_BYTES {
        api.propose(request, ConsulCommand::Restore(entries)).await?;
        return Ok(ApiResponse::empty());
    }
    api.barrier.wait().await?;
    let state = api.state();
    for batch in api.compute(move || batches(entries, state.consul())).await? {
        let failure = match api.propose(request, ConsulCommand::Txn(batch)).await {
            Ok(ConsulResponse::Txn(Ok(_))) => continue,
            Ok(other) => format!("unexpected response: {other:?}"),
            Err(error) => error.to_string(),
        };
        return Err(ApiError::Failed(format!(
            "{failure}; the snapshot is partly restored: repeat the request"
        )));
    }
    Ok(ApiResponse::empty())
}

fn entry_bytes(write: &KvWrite) -> usize {
    write.key.len() + write.value.bytes().len() + KEY_OVERHEAD_BYTES
}

/// Splits a restore into transactions. The other keys are deleted last, so an interrupted restore loses none.
fn batches(entries: Vec<KvWrite>, current: &ConsulState) -> Vec<Vec<KvOp>> {
    let restored: HashSet<Arc<str>> = entries.iter().map(|write| Arc::clone(&write.key)).collect();
    let delete = |key: &Arc<str>| KvOp::Delete { key: Arc::clone(key) };
    // Deleting a key first releases its lock.
    let writes = entries
        .into_iter()
        .map(|write| (entry_bytes(&write), vec![delete(&write.key), KvOp::Set(write)]));
    let others = current.kv().entries().keys().filter(|key| !restored.contains(*key));
    let deletions = others.map(|key| (key.len() + KEY_OVERHEAD_BYTES, vec![delete(key)]));
    let mut batches: Vec<Vec<KvOp>> = Vec::new();
    let mut batch_bytes = 0;
    for (bytes, operations) in writes.chain(deletions) {
        match batches.last_mut().filter(|_| batch_bytes < BATCH_BYTES) {
            Some(batch) => batch.extend(operations),
            None => {
                batches.push(operations);
                batch_bytes = 0;
            }
        }
        batch_bytes += bytes;
    }
    batches
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn pack(state: &ConsulState, max_bytes: usize) -> Result<Bytes, std::io::Error> {
    let entries: Vec<KvWrite> = state
        .kv()
        .entries()
        .values()
        .map(|entry| KvWrite {
            key: Arc::clone(&entry.key),
            value: entry.value.clone(),
            flags: entry.flags,
        })
        .collect();
    let body = serde_json::to_vec(&entries)?;
    let meta = serde_json::to_vec(&Meta {
        version: VERSION,
        index: state.kv().index(),
        size: body.len(),
    })?;
    let sums = format!(
        "{}  {META}\n{}  {STATE}\n",
        hex(&Sha256::digest(&meta)),
        hex(&Sha256::digest(&body))
    );
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in [(META, meta.as_slice()), (STATE, &body), (SUMS, sums.as_bytes())] {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append_data(&mut header, name, content)?;
    }
    let unpacked = archive.into_inner()?;
    if unpacked.len() > max_bytes {
        return Err(std::io::Error::other(format!(
            "it would exceed the {} MiB that can be restored; use `conclave cluster backup` instead",
            max_bytes >> 20
        )));
    }
    let mut packed = GzEncoder::new(Vec::new(), Compression::default());
    packed.write_all(&unpacked)?;
    Ok(packed.finish()?.into())
}

fn unpack(archive: &[u8], max_bytes: usize) -> Result<Vec<KvWrite>, InvalidArchive> {
    let mut meta = None;
    let mut body = None;
    let mut sums = None;
    let mut unpacked = Vec::new();
    let mut limited = GzDecoder::new(archive).take(max_bytes as u64 + 1);
    if limited.read_to_end(&mut unpacked)? > max_bytes {
        return Err(InvalidArchive::TooLarge(max_bytes));
    }
    let mut archive = tar::Archive::new(unpacked.as_slice());
    for entry in archive.entries()? {
        let entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        let start = usize::try_from(entry.raw_file_position()).unwrap_or(usize::MAX);
        let length = usize::try_from(entry.size()).unwrap_or(usize::MAX);
        let content = unpacked.get(start..start.saturating_add(length)).unwrap_or_default();
        match name.as_str() {
            META => meta = Some(content),
            STATE => body = Some(content),
            SUMS => sums = Some(String::from_utf8_lossy(content).into_owned()),
            _ => {}
        }
    }
    let meta = meta.ok_or(InvalidArchive::Missing(META))?;
    let body = body.ok_or(InvalidArchive::Missing(STATE))?;
    let sums = sums.ok_or(InvalidArchive::Missing(SUMS))?;
    for (name, content) in [(META, &meta), (STATE, &body)] {
        let expected = format!("{}  {name}", hex(&Sha256::digest(content)));
        if !sums.lines().any(|line| line == expected) {
            return Err(InvalidArchive::ChecksumMismatch(name));
        }
    }
    let meta: Meta = serde_json::from_slice(meta)?;
    if meta.version != VERSION {
        return Err(InvalidArchive::Version(meta.version));
    }
    Ok(serde_json::from_slice(body)?)
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::consul::Value;

    use super::*;

    #[test]
    fn archive_round_trips_and_corruption_is_detected() {
        let mut state = ConsulState::default();
        for (index, key) in (1..).zip(["a", "b/c", "ü"]) {
            let write = KvWrite {
                key: key.into(),
                value: Value::from(vec![0, 255, index as u8]),
                flags: u64::MAX - index,
            };
            state.apply(index, ConsulCommand::Kv(KvOp::Set(write))).unwrap();
        }
        let archive = pack(&state, MAX_ARCHIVE_BYTES).unwrap();
        let entries = unpack(&archive, MAX_ARCHIVE_BYTES).unwrap();
        assert_eq!(entries.len(), 3);
        assert!(entries.iter().all(|write| {
            let entry = state.kv().get(&write.key).unwrap();
            entry.value == write.value && entry.flags == write.flags
        }));
        assert!(
            unpack(b"garbage", MAX_ARCHIVE_BYTES)
                .unwrap_err()
                .to_string()
                .starts_with("failed to decompress snapshot")
        );
        let mut damaged = archive.to_vec();
        let middle = damaged.len() / 2;
        damaged[middle] ^= 0x55;
        assert!(unpack(&damaged, MAX_ARCHIVE_BYTES).is_err());
    }

    #[test]
    fn an_archive_is_saved_only_if_it_can_be_restored() {
        const LIMIT: usize = 1 << 20;
        let mut state = ConsulState::default();
        for index in 1..20 {
            let write = KvWrite {
                key: index.to_string().into(),
                value: Value::from(vec![0; 64 << 10]),
                flags: 0,
            };
            state.apply(index, ConsulCommand::Kv(KvOp::Set(write))).unwrap();
            let archive = pack(&state, usize::MAX).unwrap();
            assert_eq!(
                pack(&state, LIMIT).is_ok(),
                unpack(&archive, LIMIT).is_ok(),
                "{index} keys"
            );
        }
        let error = unpack(&pack(&state, usize::MAX).unwrap(), LIMIT).unwrap_err();
        assert_eq!(
            error.to_string(),
            "failed to restore snapshot: it unpacks to more than 1 MiB"
        );
    }
}
