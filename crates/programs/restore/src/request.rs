//! What an operator has asked a restore to do.

use std::path::PathBuf;
use std::sync::Arc;

use conclave_backup::ProgressFn;
use conclave_backup::plan::Target;
use conclave_cluster_state::database::Lsn;
use conclave_types::TargetRole;

/// The options of `conclave backup restore`, which describes them.
pub struct RestoreRequest {
    pub config_file: PathBuf,
    pub target: Option<TargetRole>,
    pub to_time: Option<jiff::Timestamp>,
    pub to_lsn: Option<Lsn>,
    pub backup: Option<String>,
    pub timeline: Option<u32>,
    pub database: Option<String>,
    pub replace_database: bool,
    pub give_up_other_nodes: bool,
    pub database_only: bool,
    pub allow_missing_files: bool,
    pub allow_missing_keys: bool,
    pub rehearsal: bool,
    pub report: Arc<ProgressFn>,
    /// Shows a warning that cannot wait for the outcome.
    pub warn: fn(&str),
}

impl RestoreRequest {
    pub(crate) fn recovery_target(&self) -> Target {
        match (self.to_time, self.to_lsn) {
            (Some(time), _) => Target::Time(time),
            (None, Some(lsn)) => Target::Lsn(lsn),
            (None, None) => Target::Latest,
        }
    }
}
