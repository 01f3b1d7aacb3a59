//! The snapshot archive format: a zip with `metadata.json`, `record/TABLE` for each database table, and `files/…` laid
//! out like the resource tree. `entries.json` has the modes and times of those files, and `directories/…` has the trees
//! of the deployments.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::Path;

use conclave_store::TableSchema;
use serde::{Deserialize, Serialize};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

use crate::SnapshotError;

/// The format version that is written. Increase it when existing releases could not read the new archives.
const FORMAT_VERSION: u32 = 2;
/// An upload is decompressed to at most this many times its size. The restore checks any rest, within its own limits.
const MAX_VERIFIED_GROWTH: u64 = 100;
pub(crate) const ENTRIES_FILE: &str = "entries.json";
pub(crate) const METADATA_FILE: &str = "metadata.json";
pub(crate) const DATABASE_DIR: &str = "record";
pub(crate) const FILES_DIR: &str = "files";

/// The contents of an archive's `metadata.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    /// The format version. Cloudify's snapshots do not have this field.
    pub(crate) conclave_snapshot: u32,
    /// The database schema version of the rows.
    pub(crate) schema: i32,
    /// The finalized cluster version. Releases 1 to 3 have none.
    #[serde(default)]
    pub(crate) cluster_version: Option<u32>,
    /// The ID of the cluster that has created the snapshot. Releases 1 to 6 have none.
    #[serde(default)]
    pub(crate) cluster_id: Option<String>,
    pub(crate) tables: Vec<Table>,
}

/// A table, with its columns in the order in which they appear in its rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) columns: Vec<String>,
}

impl Metadata {
    pub(crate) fn new(
        database: &conclave_store::DumpReader,
        tables: &[TableSchema],
        cluster_id: Option<String>,
    ) -> Self {
        let table = |shape: &TableSchema| Table {
            name: shape.name.clone(),
            columns: shape.columns.clone(),
        };
        Self {
            conclave_snapshot: FORMAT_VERSION,
            schema: database.schema(),
            cluster_version: Some(database.cluster_version()),
            cluster_id,
            tables: tables.iter().map(table).collect(),
        }
    }

    /// Reads the metadata of an unpacked snapshot. This function blocks.
    pub(crate) fn read(unpacked: &Path) -> Result<Self, SnapshotError> {
        let path = unpacked.join(METADATA_FILE);
        Self::parse(&std::fs::read(&path).map_err(SnapshotError::system("read", &path))?)
    }

    /// Parses the metadata and checks that this manager can read the snapshot's format.
    fn parse(text: &[u8]) -> Result<Self, SnapshotError> {
        let invalid = |reason: String| SnapshotError::Archive(reason);
        let value: serde_json::Value = serde_json::from_slice(text)
            .map_err(|error| invalid(format!("the snapshot is damaged: its {METADATA_FILE}: {error}")))?;
        match value["conclave_snapshot"].as_u64() {
            Some(version) if version > u64::from(FORMAT_VERSION) => Err(invalid(format!(
                "Cannot restore a newer manager's snapshot on this manager: it has format {version}, and this manager \
                 reads {FORMAT_VERSION}"
            ))),
            Some(_) => {
                let metadata: Self = serde_json::from_value(value)
                    .map_err(|error| invalid(format!("the snapshot is damaged: its {METADATA_FILE}: {error}")))?;
                // Table names are used as file names, so they must not contain path characters.
                let is_safe_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
                match metadata.tables.iter().find(|table| !is_safe_name(&table.name)) {
                    Some(table) => Err(invalid(format!("{:?} is not a valid table name", table.name))),
                    None => Ok(metadata),
                }
            }
            None => Err(invalid(format!(
                "the file is not a snapshot: its {METADATA_FILE} has no version"
            ))),
        }
    }
}

/// Opens an archive and checks that it looks like a snapshot from Conclave or Cloudify. This function blocks.
pub(crate) fn open(archive: File) -> Result<ZipArchive<File>, SnapshotError> {
    let invalid = |reason: String| SnapshotError::Archive(format!("the file is not a snapshot: {reason}"));
    let zip = ZipArchive::new(archive).map_err(|error| invalid(error.to_string()))?;
    match zip.index_for_name(METADATA_FILE) {
        Some(_) => Ok(zip),
        None => Err(invalid(format!("it has no {METADATA_FILE}"))),
    }
}

/// Checks the checksum of every entry, as far as the entries fit into [`MAX_VERIFIED_GROWTH`]. This function blocks.
pub(crate) fn verify(archive: File) -> Result<(), SnapshotError> {
    let damaged = |reason: String| SnapshotError::Archive(format!("the snapshot is damaged: {reason}"));
    let length = archive.metadata().map_err(|error| damaged(error.to_string()))?.len();
    let mut budget = length.saturating_mul(MAX_VERIFIED_GROWTH);
    let mut zip = open(archive)?;
    for index in 0..zip.len() {
        let mut entry = zip.by_index(index).map_err(|error| damaged(error.to_string()))?;
        let copied = std::io::copy(&mut entry.by_ref().take(budget), &mut std::io::sink());
        budget -= copied.map_err(|error| damaged(format!("{}: {error}", String::from_utf8_lossy(entry.name_raw()))))?;
    }
    Ok(())
}

/// Returns the number of entries and the uncompressed size that the archive declares. This function blocks.
pub(crate) fn unpacked_size(archive: File) -> Result<(usize, u64), SnapshotError> {
    declared_size(open(archive)?)
}

/// Works like [`unpacked_size`] for any zip file.
pub(crate) fn declared_size(mut zip: ZipArchive<File>) -> Result<(usize, u64), SnapshotError> {
    let mut bytes = 0u64;
    for index in 0..zip.len() {
        let entry = zip
            .by_index_raw(index)
            .map_err(|error| SnapshotError::Archive(format!("the snapshot is damaged: {error}")))?;
        bytes = bytes.saturating_add(entry.size());
    }
    Ok((zip.len(), bytes))
}

/// Writes an archive to an anonymous temporary file, so that nothing is left behind if this node stops. Its methods
/// block.
pub(crate) struct ArchiveWriter {
    zip: ZipWriter<File>,
    /// A second handle to the same file, for reading its size.
    file: File,
}

fn write_error(error: impl Into<std::io::Error>) -> SnapshotError {
    SnapshotError::System {
        action: "write the snapshot".into(),
        source: error.into(),
    }
}

impl ArchiveWriter {
    pub(crate) fn new(work_dir: &Path) -> Result<Self, SnapshotError> {
        let file = tempfile::tempfile_in(work_dir).map_err(write_error)?;
        Ok(Self {
            file: file.try_clone().map_err(write_error)?,
            zip: ZipWriter::new(file),
        })
    }

    /// Starts a file entry, which [`Self::write`] then fills. Content that `is_compressed` is not compressed again.
    pub(crate) fn file(&mut self, name: &str, mode: u32, is_compressed: bool) -> Result<(), SnapshotError> {
        let method = if is_compressed {
            CompressionMethod::Stored
        } else {
            CompressionMethod::Deflated
        };
        let options = options(mode).compression_method(method).large_file(true);
        self.zip.start_file(name, options).map_err(write_error)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.zip.write_all(bytes).map_err(write_error)
    }

    pub(crate) fn add_dir(&mut self, name: &str, mode: u32) -> Result<(), SnapshotError> {
        self.zip.add_directory(name, options(mode)).map_err(write_error)
    }

    pub(crate) fn add_symlink(&mut self, name: &str, target: &str) -> Result<(), SnapshotError> {
        self.zip.add_symlink(name, target, options(0o777)).map_err(write_error)
    }

    /// Returns the current size of the archive.
    pub(crate) fn size(&self) -> Result<u64, SnapshotError> {
        Ok(self.file.metadata().map_err(write_error)?.len())
    }

    /// Completes the archive and returns the file, rewound to its start.
    pub(crate) fn finish(self) -> Result<File, SnapshotError> {
        let mut file = self.zip.finish().map_err(write_error)?;
        file.rewind().map_err(write_error)?;
        Ok(file)
    }
}

fn options(mode: u32) -> SimpleFileOptions {
    SimpleFileOptions::default().unix_permissions(mode)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_newer_foreign_and_malformed_metadata() {
        let metadata = Metadata {
            conclave_snapshot: FORMAT_VERSION,
            schema: 26,
            cluster_version: None,
            cluster_id: None,
            tables: vec![Table {
                name: "tenants".into(),
                columns: vec!["name".into()],
            }],
        };
        let read = |value: serde_json::Value| Metadata::parse(value.to_string().as_bytes());
        assert_eq!(read(serde_json::to_value(&metadata).unwrap()).unwrap(), metadata);
        let newer = read(json!({"conclave_snapshot": FORMAT_VERSION + 1, "other": true})).unwrap_err();
        assert!(newer.to_string().contains("newer"), "{newer}");
        let foreign = read(json!({})).unwrap_err();
        assert!(foreign.to_string().contains("has no version"), "{foreign}");
        assert!(read(json!({"conclave_snapshot": FORMAT_VERSION})).is_err());
        let path_traversal =
            json!({"conclave_snapshot": FORMAT_VERSION, "schema": 26, "tables": [{"name": "../x", "columns": []}]});
        assert!(read(path_traversal).is_err());
    }

    #[test]
    fn archive_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = ArchiveWriter::new(dir.path()).unwrap();
        writer.file(METADATA_FILE, 0o600, false).unwrap();
        writer.write(b"{}").unwrap();
        writer.add_dir("files/blueprints", 0o755).unwrap();
        writer.file("files/blueprints/a.sh", 0o755, true).unwrap();
        writer.write(b"true").unwrap();
        writer.add_symlink("files/blueprints/b.sh", "a.sh").unwrap();
        let mut archive = writer.finish().unwrap();
        assert_eq!(unpacked_size(archive.try_clone().unwrap()).unwrap(), (4, 10));
        let zip_path = dir.path().join("s.zip");
        let target_dir = dir.path().join("s");
        archive.rewind().unwrap();
        std::io::copy(&mut archive, &mut File::create(&zip_path).unwrap()).unwrap();
        conclave_archive::unpack(&zip_path, &target_dir, &conclave_archive::Limits::default()).unwrap();
        let linked = std::fs::read_to_string(target_dir.join("files/blueprints/b.sh")).unwrap();
        assert_eq!(linked, "true");
        std::fs::write(&zip_path, "PK").unwrap();
        assert!(unpacked_size(File::open(&zip_path).unwrap()).is_err());
    }
}
