//! The backup manifest. It is written last, so a backup without a manifest is incomplete.

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::database::Lsn;
use conclave_types::Feature;
use serde::{Deserialize, Serialize};

use crate::wal::{Segment, SegmentSize};

/// The latest version of the manifest format.
pub(crate) const VERSION: u32 = 3;
/// The PostgreSQL version in the manifest of a backup that has only files and keys.
pub(crate) const EXTERNAL_DATABASE: &str = "external";

/// The compression of a base backup. The manifest's version implies it, so that earlier releases reject zstd clearly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    Gzip,
    Zstd,
}

impl Compression {
    /// Returns the best compression that every release which may still run in the cluster can read.
    pub fn for_cluster(state: &ClusterState) -> Self {
        match state.supports(Feature::ZstdBackups) {
            true => Self::Zstd,
            false => Self::Gzip,
        }
    }

    pub(crate) fn manifest_version(self) -> u32 {
        match self {
            Self::Gzip => 2,
            Self::Zstd => 3,
        }
    }
}

/// Description of a complete base backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) version: u32,
    /// Backup ID, which is the start time in UTC.
    pub id: String,
    /// PostgreSQL's system identifier.
    pub system_id: String,
    /// The cluster in which the backup was created.
    pub cluster_id: String,
    /// The node that created the backup.
    pub made_by: String,
    /// PostgreSQL version, from `PG_VERSION`.
    pub postgres_version: String,
    /// Start time, by that node's clock.
    pub began_at: jiff::Timestamp,
    /// Completion time.
    pub ended_at: jiff::Timestamp,
    /// Timeline of the backup's WAL.
    pub timeline: u32,
    /// WAL position at which recovery starts.
    #[serde(with = "lsn")]
    pub start_lsn: Lsn,
    /// Minimum WAL position that recovery must reach. The backup itself contains the WAL up to here.
    #[serde(with = "lsn")]
    pub end_lsn: Lsn,
    /// The database's WAL segment size.
    #[serde(default)]
    pub segment_size: SegmentSize,
    /// Size of the data directory.
    pub bytes: u64,
    /// The parts of a compressed tar archive of the data directory.
    pub parts: Vec<BackupPart>,
}

/// One part of a backup's tar archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    /// Object name, relative to the manifest's directory.
    pub name: String,
    /// Size of the part.
    pub bytes: u64,
    /// SHA-256 of the part, in hex.
    pub sha256: String,
}

/// The reason why this version cannot use a complete backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnusableReason {
    /// A newer version of Conclave created the backup.
    #[error(
        "it was created by a newer conclave (manifest version {0}; this program reads version {VERSION}). Use the \
         newer program"
    )]
    Newer(u32),
    /// The manifest is corrupt, or a part cannot be read.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

/// The field that all manifest versions share.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

impl Manifest {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, UnusableReason> {
        let damaged = |error: serde_json::Error| UnusableReason::Damaged(error.to_string());
        let Versioned { version } = serde_json::from_slice(text).map_err(damaged)?;
        if version > VERSION {
            return Err(UnusableReason::Newer(version));
        }
        serde_json::from_slice(text).map_err(damaged)
    }

    pub(crate) fn compression(&self) -> Compression {
        match self.version >= Compression::Zstd.manifest_version() {
            true => Compression::Zstd,
            false => Compression::Gzip,
        }
    }

    /// Returns the segment in which recovery starts.
    pub fn first_segment(&self) -> Segment {
        Segment::containing(self.timeline, self.start_lsn, self.segment_size)
    }

    /// Returns the segment in which the backup ends.
    pub fn last_segment(&self) -> Segment {
        Segment::containing(self.timeline, self.end_lsn, self.segment_size)
    }

    /// Returns whether the backup contains the database, which it does unless that is external.
    pub fn has_database(&self) -> bool {
        self.postgres_version != EXTERNAL_DATABASE
    }

    /// Returns the size of the backup in the repository.
    pub fn stored_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }
}

/// Record that a backup was read back from the repository and found intact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    pub at: jiff::Timestamp,
}

/// Serializes an LSN in PostgreSQL's text format, to keep manifests human-readable.
pub(crate) mod lsn {
    use conclave_cluster_state::database::Lsn;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(lsn: &Lsn, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(lsn)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Lsn, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}
