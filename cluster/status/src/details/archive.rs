//! The details of the `archive` component.

use conclave_cluster_state::database::Lsn;
use conclave_types::TargetRole;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of the backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ArchiveDetails {
    #[serde(flatten)]
    pub wal: WalArchiveDetails,
    /// The archive of files and cluster state.
    pub files: Option<StateArchiveDetails>,
    pub backup: BackupDetails,
    /// The reason why this node cannot use the cluster's backup target.
    pub target_error: Option<String>,
    /// Whether everything in the target is encrypted. It is absent while this node cannot use the target.
    pub encrypted: Option<bool>,
    /// The latest time to which the database, the files and the keys can all be restored. Every node reports it.
    pub recovery_point: Option<Timestamp>,
    /// The age of the recovery point.
    pub lag_seconds: Option<i64>,
    /// The age from which the recovery point counts as late.
    pub max_lag_seconds: Option<i64>,
    /// The error of the last attempt to remove old backups, if it failed. Every node reports it.
    pub prune_error: Option<String>,
    /// The last trial restore. Every node reports it.
    pub verification: Option<VerificationDetails>,
}

/// The result of a trial restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerificationDetails {
    pub at: Timestamp,
    /// The name of the node that ran it.
    pub node: String,
    pub passed: bool,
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
    /// The first range of segments that the archive lacks after the newest backup, which cannot be restored past it.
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
    /// Reason why some files are not archived.
    pub warning: Option<String>,
    /// The error of the last attempt to remove archived files that no backup needs, if it failed.
    pub prune_error: Option<String>,
}

/// Status of the base backups, as reported by the primary's node. Other nodes report only the newest one's age.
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
    /// The age of the newest backup from which the next one counts as overdue.
    pub max_age_seconds: Option<i64>,
    /// Time at which the newest backup was last verified.
    pub verified_at: Option<Timestamp>,
    /// Start time of the next automatic backup.
    pub next_at: Option<Timestamp>,
    /// Error of the last automatic backup, if it failed.
    pub error: Option<String>,
    /// The IDs of the backups that are dated in the future, because a clock was ahead.
    pub from_future: Vec<String>,
    /// The IDs of the backups that are damaged, lack an object, or are in cold storage.
    pub unreadable: Vec<String>,
}

impl crate::NodeReport {
    /// Returns the details of one backup target, if the node or its cluster has that target.
    pub fn archive_of(&self, role: TargetRole) -> Option<&ArchiveDetails> {
        role.pick(self.archive(), self.second_archive())
    }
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
