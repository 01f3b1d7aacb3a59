//! The details of the `archive` component. Only the primary's node fills them.

use conclave_cluster_state::database::Lsn;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of the backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ArchiveDetails {
    #[serde(flatten)]
    pub wal: WalArchiveDetails,
    /// The archive of files and cluster state. Releases that archive only the database lack it.
    pub files: Option<StateArchiveDetails>,
    pub backup: BackupDetails,
}

/// Progress of WAL archiving, as shown in the status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WalArchiveDetails {
    /// Whether this node is archiving, which it does while its server is the primary.
    pub active: bool,
    /// The primary's timeline.
    pub timeline: u32,
    /// All WAL before this position is archived.
    #[serde(with = "lsn_text")]
    #[schemars(with = "String")]
    pub archived_until: Lsn,
    /// Time at which `archived_until` last advanced.
    pub archived_at: Option<Timestamp>,
    /// Ranges of segments that were removed before they were archived. A backup from before a gap cannot be restored
    /// past it. The list is cleared when a backup from after the last gap exists.
    pub gaps: Vec<String>,
    /// Error that currently blocks archiving.
    pub trouble: Option<String>,
}

/// The progress of the archive of files and cluster state. It is empty on a standby's node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StateArchiveDetails {
    /// Every change before this WAL position is archived.
    #[serde(with = "lsn_text")]
    #[schemars(with = "String")]
    pub archived_until: Lsn,
    /// Time at which `archived_until` last advanced.
    pub archived_at: Option<Timestamp>,
    /// Whether the cluster's keys are archived.
    pub has_keys: bool,
    /// Error that currently blocks archiving.
    pub error: Option<String>,
    /// Reason why the keys or some files are not archived.
    pub warning: Option<String>,
}

/// Status of the base backups, as reported by the primary's node. It is empty on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupDetails {
    /// The number of complete backups.
    pub count: Option<usize>,
    /// ID of the newest backup.
    pub id: Option<String>,
    /// Completion time of the newest backup.
    pub created_at: Option<Timestamp>,
    /// Age of the newest backup.
    pub age_seconds: Option<i64>,
    /// Time at which the newest backup was last verified.
    pub verified_at: Option<Timestamp>,
    /// Start time of the next automatic backup.
    pub next_at: Option<Timestamp>,
    /// Error of the last automatic backup, if it failed.
    pub error: Option<String>,
    /// The IDs of the backups that are dated in the future, because a clock was ahead.
    pub from_future: Vec<String>,
}

impl ArchiveDetails {
    /// Returns the error that currently blocks archiving, or the reason why something is not archived.
    pub fn archiving_error(&self) -> Option<&str> {
        let files = self.files.as_ref();
        let files_problem = files.and_then(|files| files.error.as_deref().or(files.warning.as_deref()));
        self.wal.trouble.as_deref().or(files_problem)
    }
}

/// An LSN in PostgreSQL's text format.
mod lsn_text {
    use conclave_cluster_state::database::Lsn;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(lsn: &Lsn, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(lsn)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Lsn, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}
