//! Checks the tar archive that `pg_basebackup` writes against the manifest at its end, without storing it.

use std::collections::BTreeMap;
use std::io::{self, Read};

use conclave_cluster_state::database::Lsn;
use crc_fast::{CrcAlgorithm, Digest};
use serde::Deserialize;

use crate::wal::{Segment, SegmentSize};

/// The fields of PostgreSQL's `backup_manifest` that the check uses.
#[derive(Deserialize)]
struct PostgresManifest {
    #[serde(rename = "Files")]
    files: Vec<ListedFile>,
    #[serde(rename = "WAL-Ranges")]
    ranges: Vec<WalRange>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedFile {
    #[serde(flatten)]
    name: ListedName,
    size: u64,
    checksum: String,
}

#[derive(Deserialize)]
enum ListedName {
    Path(String),
    /// A name that is not UTF-8, in hex.
    #[serde(rename = "Encoded-Path")]
    EncodedPath(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct WalRange {
    timeline: u32,
    #[serde(rename = "Start-LSN", with = "crate::manifest::lsn")]
    start: Lsn,
    #[serde(rename = "End-LSN", with = "crate::manifest::lsn")]
    end: Lsn,
}

struct ReceivedFile {
    size: u64,
    /// The CRC-32C, as PostgreSQL lists it: its bytes in the machine's order, in hex.
    checksum: String,
}

/// What a complete and intact archive says about its database.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BaseSummary {
    pub(crate) postgres_version: String,
    pub(crate) timeline: u32,
    pub(crate) start_lsn: Lsn,
    pub(crate) end_lsn: Lsn,
    pub(crate) segment_size: SegmentSize,
    pub(crate) bytes: u64,
}

/// Reads an archive to its end. Fails unless it has every listed file intact, and the WAL that makes it consistent.
pub(crate) fn check(tar: impl Read) -> io::Result<BaseSummary> {
    let mut archive = tar::Archive::new(tar);
    let mut files = BTreeMap::new();
    let mut manifest = Vec::new();
    let mut version = Vec::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path_bytes().into_owned();
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        let kept_content = match name.as_slice() {
            b"backup_manifest" => Some(&mut manifest),
            b"PG_VERSION" => Some(&mut version),
            _ => None,
        };
        let size = match kept_content {
            Some(content) => {
                entry.read_to_end(content)?;
                io::copy(&mut content.as_slice(), &mut digest)?
            }
            None => io::copy(&mut entry, &mut digest)?,
        };
        let checksum = hex::encode((digest.finalize() as u32).to_ne_bytes());
        files.insert(name, ReceivedFile { size, checksum });
    }
    io::copy(&mut archive.into_inner(), &mut io::sink())?;

    let manifest: PostgresManifest =
        serde_json::from_slice(&manifest).map_err(|error| invalid(format!("backup_manifest: {error}")))?;
    for listed in &manifest.files {
        check_file(listed, &files)?;
    }
    // The copy is of a primary, whose timeline cannot change meanwhile.
    let [range] = manifest.ranges.as_slice() else {
        return Err(invalid("backup_manifest does not name one range of WAL".into()));
    };
    Ok(BaseSummary {
        postgres_version: String::from_utf8_lossy(&version).trim().to_owned(),
        timeline: range.timeline,
        start_lsn: range.start,
        end_lsn: range.end,
        segment_size: check_wal(range, &files)?,
        bytes: files.values().map(|file| file.size).sum(),
    })
}

fn check_file(listed: &ListedFile, files: &BTreeMap<Vec<u8>, ReceivedFile>) -> io::Result<()> {
    let name = match &listed.name {
        ListedName::Path(path) => path.clone().into_bytes(),
        ListedName::EncodedPath(encoded) => hex::decode(encoded).map_err(io::Error::other)?,
    };
    let problem = match files.get(&name) {
        Some(file) if file.size == listed.size && file.checksum == listed.checksum => return Ok(()),
        Some(_) => "does not match its checksum",
        None => "is missing",
    };
    Err(invalid(format!("{} {problem}", String::from_utf8_lossy(&name))))
}

/// Checks that the archive has every segment of the range, and returns their size.
fn check_wal(range: &WalRange, files: &BTreeMap<Vec<u8>, ReceivedFile>) -> io::Result<SegmentSize> {
    let wal_files = files.iter().filter(|(name, _)| name.starts_with(b"pg_wal/"));
    let largest = wal_files.map(|(_, file)| file.size).max().unwrap_or(0);
    let size = SegmentSize::try_from(largest).map_err(|error| invalid(format!("the WAL is missing: {error}")))?;
    let last_byte = Lsn(range.end.0.saturating_sub(1));
    for number in size.number_at(range.start)..=size.number_at(last_byte) {
        let segment = Segment::containing(range.timeline, Lsn(number * size.bytes()), size);
        let name = format!("pg_wal/{}", segment.name());
        if files.get(name.as_bytes()).is_none_or(|file| file.size != size.bytes()) {
            return Err(invalid(format!("{name} is missing")));
        }
    }
    Ok(size)
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SEGMENT: &str = "pg_wal/000000010000000000000002";

    /// Checks an archive in which one file has another content, or is left out.
    fn check_with(changed: &str, content: Option<&[u8]>) -> Result<BaseSummary, String> {
        let checksum = hex::encode(0xE306_9283_u32.to_ne_bytes());
        let manifest = json!({
            "Files": [
                {"Path": "base/1", "Size": 9, "Checksum": checksum},
                {"Encoded-Path": hex::encode("base/2"), "Size": 9, "Checksum": checksum},
            ],
            "WAL-Ranges": [{"Timeline": 1, "Start-LSN": "0/100028", "End-LSN": "0/200100"}],
        });
        let manifest = manifest.to_string();
        let segment = vec![0; 1 << 20];
        let files: [(&str, &[u8]); 6] = [
            ("PG_VERSION", b"15\n"),
            ("base/1", b"123456789"),
            ("base/2", b"123456789"),
            ("pg_wal/000000010000000000000001", &segment),
            (SEGMENT, &segment),
            ("backup_manifest", manifest.as_bytes()),
        ];
        let mut tar = tar::Builder::new(Vec::new());
        for (name, original) in files {
            let content = if name == changed { content } else { Some(original) };
            let Some(content) = content else { continue };
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content).unwrap();
        }
        check(tar.into_inner().unwrap().as_slice()).map_err(|error| error.to_string())
    }

    #[test]
    fn an_intact_archive_is_summarized() {
        let summary = check_with("nothing", None).unwrap();
        assert_eq!((summary.postgres_version.as_str(), summary.timeline), ("15", 1));
        assert_eq!((summary.start_lsn, summary.end_lsn), (Lsn(0x10_0028), Lsn(0x20_0100)));
        assert_eq!(summary.segment_size, SegmentSize::SMALL);
    }

    #[test]
    fn a_changed_or_missing_file_is_named() {
        for name in ["base/1", "base/2", SEGMENT, "backup_manifest"] {
            for content in [None, Some(b"123456780".as_slice())] {
                let error = check_with(name, content).unwrap_err();
                assert!(error.starts_with(name), "{name}: {error}");
            }
        }
    }
}
