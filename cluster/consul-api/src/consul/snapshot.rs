//! `/v1/snapshot`: saves and restores the key-value store as an archive (docs/reference/consul.md#operator).
//!
//! The archive contains keys, values and flags. Sessions, locks and registrations belong to the clients that created
//! them and are not restored. Raft's own snapshots are a separate mechanism.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use conclave_cluster_state::consul::{ConsulCommand, ConsulState, KvWrite};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::Api;
use super::error::ApiError;
use super::read::{Consistency, consistency};
use super::request::ApiRequest;
use super::response::ApiResponse;

/// Maximum size of an archive. The restored data is replicated as a single Raft log entry.
pub(super) const MAX_ARCHIVE_BYTES: usize = 48 << 20;
/// Maximum decompressed size of an archive.
const MAX_UNPACKED_BYTES: usize = 48 << 20;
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
    #[error("failed to restore snapshot: it unpacks to more than {} MiB", MAX_UNPACKED_BYTES >> 20)]
    TooLarge,
}

pub(super) async fn save(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let consistency = consistency(request)?;
    if consistency != Consistency::Stale {
        api.barrier.wait().await?;
    }
    let state = api.state();
    let index = state.consul().kv().index().max(1);
    let packing = tokio::task::spawn_blocking(move || pack(state.consul()));
    let archive = packing
        .await
        .map_err(|error| ApiError::Failed(error.to_string()))?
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
    let unpacking = tokio::task::spawn_blocking(move || unpack(&archive));
    let entries = unpacking
        .await
        .map_err(|error| ApiError::Failed(error.to_string()))?
        .map_err(|invalid| ApiError::Failed(invalid.to_string()))?;
    api.propose(ConsulCommand::Restore(entries)).await?;
    Ok(ApiResponse::empty())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn pack(state: &ConsulState) -> Result<Bytes, std::io::Error> {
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
    if unpacked.len() > MAX_UNPACKED_BYTES {
        // The archive is still returned, because its keys can be extracted with tar and written one by one.
        tracing::warn!(
            bytes = unpacked.len(),
            limit = MAX_UNPACKED_BYTES,
            "the saved key-value snapshot is too large for PUT /v1/snapshot to restore; delete unused keys"
        );
    }
    let mut packed = GzEncoder::new(Vec::new(), Compression::default());
    packed.write_all(&unpacked)?;
    Ok(packed.finish()?.into())
}

fn unpack(archive: &[u8]) -> Result<Vec<KvWrite>, InvalidArchive> {
    let (mut meta, mut body, mut sums) = (None, None, None);
    let mut unpacked = Vec::new();
    let mut limited = GzDecoder::new(archive).take(MAX_UNPACKED_BYTES as u64 + 1);
    if limited.read_to_end(&mut unpacked)? > MAX_UNPACKED_BYTES {
        return Err(InvalidArchive::TooLarge);
    }
    let mut archive = tar::Archive::new(unpacked.as_slice());
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        let mut content = Vec::new();
        entry.read_to_end(&mut content)?;
        match name.as_str() {
            META => meta = Some(content),
            STATE => body = Some(content),
            SUMS => sums = Some(String::from_utf8_lossy(&content).into_owned()),
            _ => {}
        }
    }
    let (meta, body) = (
        meta.ok_or(InvalidArchive::Missing(META))?,
        body.ok_or(InvalidArchive::Missing(STATE))?,
    );
    let sums = sums.ok_or(InvalidArchive::Missing(SUMS))?;
    for (name, content) in [(META, &meta), (STATE, &body)] {
        let expected = format!("{}  {name}", hex(&Sha256::digest(content)));
        if !sums.lines().any(|line| line == expected) {
            return Err(InvalidArchive::ChecksumMismatch(name));
        }
    }
    let meta: Meta = serde_json::from_slice(&meta)?;
    if meta.version != VERSION {
        return Err(InvalidArchive::Version(meta.version));
    }
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::consul::{KvOp, Value};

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
        let archive = pack(&state).unwrap();
        let entries = unpack(&archive).unwrap();
        assert_eq!(entries.len(), 3);
        assert!(entries.iter().all(|write| {
            let entry = state.kv().get(&write.key).unwrap();
            entry.value == write.value && entry.flags == write.flags
        }));
        assert!(
            unpack(b"garbage")
                .unwrap_err()
                .to_string()
                .starts_with("failed to decompress snapshot")
        );
        let mut damaged = archive.to_vec();
        let middle = damaged.len() / 2;
        damaged[middle] ^= 0x55;
        assert!(unpack(&damaged).is_err());
    }

    #[test]
    fn oversized_archive_is_rejected_with_the_limit() {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(&vec![0; MAX_UNPACKED_BYTES + 1]).unwrap();
        let error = unpack(&packed.finish().unwrap()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "failed to restore snapshot: it unpacks to more than 48 MiB"
        );
    }
}
