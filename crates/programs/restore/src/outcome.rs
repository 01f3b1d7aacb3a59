//! The result of a restore.

use std::path::PathBuf;

use conclave_backup::{RestoreSource, RestoredDatabase};
use conclave_cluster_state::database::Lsn;
use conclave_consensus::RecoveredCluster;
use conclave_store::AgentEndpoints;
use jiff::Timestamp;

pub struct Outcome {
    pub system_id: String,
    pub cluster: RecoveredCluster,
    /// The owner of the backups, unless that is the restored cluster.
    pub other_owner: Option<String>,
    /// Whether the cluster needs a claim before it serves the virtual IP, the agents and the webhooks.
    pub is_copy: bool,
    /// The number of restored files, or `None` if the files were left unchanged.
    pub files: Option<usize>,
    pub missing_files: Vec<String>,
    /// Descriptions of the values that the keys cannot decrypt.
    pub lost_values: Vec<String>,
    /// The number of newer versions of the keys that could not be used.
    pub skipped_keys: usize,
    pub agents: Vec<AgentEndpoints>,
    pub warnings: Vec<String>,
    pub database: DatabaseOutcome,
}

pub enum DatabaseOutcome {
    Managed(Box<ManagedOutcome>),
    External(ExternalOutcome),
}

pub struct ManagedOutcome {
    pub source: RestoreSource,
    pub restored: RestoredDatabase,
    /// The place of the database that was replaced.
    pub kept_database: Option<PathBuf>,
    /// The end of the archived files, if the database continues after it.
    pub files_end_at: Option<Lsn>,
    /// The time at which archiving resumed, if the restore point lies in an interruption.
    pub files_uncertain_until: Option<Timestamp>,
}

pub struct ExternalOutcome {
    pub files_until: Timestamp,
    /// The files that the database does not know.
    pub quarantined: Vec<String>,
}
