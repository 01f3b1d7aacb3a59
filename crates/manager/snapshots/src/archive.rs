//! The archive of a snapshot: a zip with `metadata.json`, `record/TABLE` for each table and `files/…` as the resource tree has them.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;

use conclave_store::TableShape;
use serde::{Deserialize, Serialize};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

use crate::SnapshotError;

/// What is written. It grows when programs of today could not read what is written then.
const FORMAT: u32 = 1;
pub(crate) const METADATA: &str = "metadata.json";
pub(crate) const RECORD: &str = "record";
pub(crate) const FILES: &str = "files";

/// What an archive says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    /// The version of the format. Cloudify's managers write none.
    pub(crate) conclave_snapshot: u32,
    /// The version of the schema that the rows fit.
    pub(crate) schema: i32,
    pub(crate) tables: Vec<Table>,
}

/// A table, with the columns in the order in which its rows have them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) columns: Vec<String>,
}

impl Metadata {
    pub(crate) fn new(schema: i32, tables: &[TableShape]) -> Self {
        let table = |shape: &TableShape| Table {
            name: shape.name.clone(),
            columns: shape.columns.clone(),
        };
        Self {
            conclave_snapshot: FORMAT,
            schema,
            tables: tables.iter().map(table).collect(),
        }
    }

    /// Reads it, if this manager reads the rest too.
    pub(crate) fn read(text: &[u8]) -> Result<Self, SnapshotError> {
        let refused = |why: String| SnapshotError::Archive(why);
        let value: serde_json::Value = serde_json::from_slice(text)
            .map_err(|error| refused(format!("the snapshot is damaged: its {METADATA}: {error}")))?;
        match value["conclave_snapshot"].as_u64() {
            Some(version) if version > u64::from(FORMAT) => Err(refused(format!(
                "Cannot restore a newer manager's snapshot on this manager: it has format {version}, and this manager reads {FORMAT}"
            ))),
            Some(_) => {
                let own: Self = serde_json::from_value(value)
                    .map_err(|error| refused(format!("the snapshot is damaged: its {METADATA}: {error}")))?;
                // Each is the name of a file.
                let is_plain = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
                match own.tables.iter().find(|table| !is_plain(&table.name)) {
                    Some(table) => Err(refused(format!("{:?} is not a valid table name", table.name))),
                    None => Ok(own),
                }
            }
            None => Err(refused(format!(
                "the file is not a snapshot: its {METADATA} has no version"
            ))),
        }
    }
}

/// Opens an archive, and sees that it may be a snapshot of any manager. Blocking.
pub(crate) fn open(archive: File) -> Result<ZipArchive<File>, SnapshotError> {
    let refused = |why: String| SnapshotError::Archive(format!("the file is not a snapshot: {why}"));
    let zip = ZipArchive::new(archive).map_err(|error| refused(error.to_string()))?;
    match zip.index_for_name(METADATA) {
        Some(_) => Ok(zip),
        None => Err(refused(format!("it has no {METADATA}"))),
    }
}

/// How much an archive unfolds to, by its own words: entries and bytes. Blocking.
pub(crate) fn measure(archive: File) -> Result<(usize, u64), SnapshotError> {
    let mut zip = open(archive)?;
    let mut bytes = 0u64;
    for index in 0..zip.len() {
        let entry = zip
            .by_index_raw(index)
            .map_err(|error| SnapshotError::Archive(format!("the snapshot is damaged: {error}")))?;
        bytes = bytes.saturating_add(entry.size());
    }
    Ok((zip.len(), bytes))
}

/// An archive in the making, in a file without a name: nothing of it is left when this node stops. Blocking.
pub(crate) struct Writer {
    zip: ZipWriter<File>,
    /// The same file, for its size.
    file: File,
}

fn broken(error: impl Into<std::io::Error>) -> SnapshotError {
    SnapshotError::System {
        what: "write the snapshot".into(),
        source: error.into(),
    }
}

impl Writer {
    pub(crate) fn new(work_dir: &Path) -> Result<Self, SnapshotError> {
        let file = tempfile::tempfile_in(work_dir).map_err(broken)?;
        Ok(Self {
            file: file.try_clone().map_err(broken)?,
            zip: ZipWriter::new(file),
        })
    }

    /// Begins a file; [`Self::write`] fills it. What `is_packed` is not packed again.
    pub(crate) fn file(&mut self, name: &str, mode: u32, is_packed: bool) -> Result<(), SnapshotError> {
        let method = if is_packed {
            CompressionMethod::Stored
        } else {
            CompressionMethod::Deflated
        };
        let options = options(mode).compression_method(method).large_file(true);
        self.zip.start_file(name, options).map_err(broken)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.zip.write_all(bytes).map_err(broken)
    }

    pub(crate) fn folder(&mut self, name: &str, mode: u32) -> Result<(), SnapshotError> {
        self.zip.add_directory(name, options(mode)).map_err(broken)
    }

    pub(crate) fn link(&mut self, name: &str, target: &str) -> Result<(), SnapshotError> {
        self.zip.add_symlink(name, target, options(0o777)).map_err(broken)
    }

    /// How large it is by now.
    pub(crate) fn size(&self) -> Result<u64, SnapshotError> {
        Ok(self.file.metadata().map_err(broken)?.len())
    }

    /// The whole archive, to be read from its beginning.
    pub(crate) fn finish(self) -> Result<File, SnapshotError> {
        let mut file = self.zip.finish().map_err(broken)?;
        file.rewind().map_err(broken)?;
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
    fn a_newer_snapshot_is_refused_as_newer_and_a_foreign_one_as_foreign() {
        let own = Metadata {
            conclave_snapshot: FORMAT,
            schema: 26,
            tables: vec![Table {
                name: "tenants".into(),
                columns: vec!["name".into()],
            }],
        };
        let read = |value: serde_json::Value| Metadata::read(value.to_string().as_bytes());
        assert_eq!(read(serde_json::to_value(&own).unwrap()).unwrap(), own);
        let newer = read(json!({"conclave_snapshot": FORMAT + 1, "other": true})).unwrap_err();
        assert!(newer.to_string().contains("newer"), "{newer}");
        let foreign = read(json!({})).unwrap_err();
        assert!(foreign.to_string().contains("has no version"), "{foreign}");
        assert!(read(json!({"conclave_snapshot": FORMAT})).is_err());
        let leading_out =
            json!({"conclave_snapshot": FORMAT, "schema": 26, "tables": [{"name": "../x", "columns": []}]});
        assert!(read(leading_out).is_err());
    }

    #[test]
    fn an_archive_is_read_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(dir.path()).unwrap();
        writer.file(METADATA, 0o600, false).unwrap();
        writer.write(b"{}").unwrap();
        writer.folder("files/blueprints", 0o755).unwrap();
        writer.file("files/blueprints/a.sh", 0o755, true).unwrap();
        writer.write(b"true").unwrap();
        writer.link("files/blueprints/b.sh", "a.sh").unwrap();
        let mut archive = writer.finish().unwrap();
        assert_eq!(measure(archive.try_clone().unwrap()).unwrap(), (4, 10));
        let (packed, into) = (dir.path().join("s.zip"), dir.path().join("s"));
        archive.rewind().unwrap();
        std::io::copy(&mut archive, &mut File::create(&packed).unwrap()).unwrap();
        conclave_archive::unpack(&packed, &into, &conclave_archive::Limits::default()).unwrap();
        let linked = std::fs::read_to_string(into.join("files/blueprints/b.sh")).unwrap();
        assert_eq!(linked, "true");
        std::fs::write(&packed, "PK").unwrap();
        assert!(measure(File::open(&packed).unwrap()).is_err());
    }
}
