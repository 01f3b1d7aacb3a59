//! The error type of this crate.

use std::path::PathBuf;

use conclave_cluster_state::database::Lsn;

/// An error while creating, archiving or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The repository rejected a request or is unreachable.
    #[error("failed to {what} in {place}: {reason}")]
    Repository {
        /// The action that failed.
        what: String,
        /// Location of the repository.
        place: String,
        reason: String,
    },
    /// An object with the same name but different content exists. Objects are never overwritten.
    #[error(
        "{name} already exists in {place} with different content: either two databases archive to the same target, \
         or the object is damaged. Give this cluster its own backup.target with `conclave backup change-target`"
    )]
    Conflict {
        /// Name of the object.
        name: String,
        /// Location of the repository.
        place: String,
    },
    /// Another cluster owns the repository.
    #[error(
        "{place} is the backup target of cluster {owner}, so this cluster can only read it. Give this cluster its \
         own backup.target with `conclave backup change-target`, or run `conclave backup claim` if the other cluster \
         is permanently gone"
    )]
    Claimed {
        /// Location of the repository.
        place: String,
        /// The owning cluster and its incarnation.
        owner: String,
    },
    /// This cluster owns the repository as soon as it has moved above the timelines in it.
    #[error("the backup target has history that this cluster lacks, so the database is moving to a higher timeline")]
    UnfinishedClaim,
    /// The cluster has gone back in time, and must not change its backups until an operator decides.
    #[error(
        "the backup target has newer writes than this cluster, which is therefore held. To keep them, stop all nodes \
         and run `conclave backup restore`. To give them up, run `conclave backup claim --discard-archived-writes`"
    )]
    Reverted,
    /// The `backup.target` setting is invalid, or does not lead to the cluster's target.
    #[error("backup.target {target:?}: {reason}")]
    Target {
        /// The configured value.
        target: String,
        reason: String,
    },
    /// A file operation on this node failed.
    #[error("failed to {what} {path}: {source}", path = path.display())]
    File {
        /// The action that failed.
        what: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// One of PostgreSQL's programs failed.
    #[error(transparent)]
    Program(#[from] conclave_postgres::DatabaseError),
    /// A query failed.
    #[error("{what}: {reason}")]
    Query {
        /// Purpose of the query.
        what: &'static str,
        /// The server's error message.
        reason: String,
    },
    /// Stored data is missing or corrupt.
    #[error("{what} is damaged: {reason}. Restore from another backup: `conclave backup list` shows them")]
    Damaged {
        /// The damaged object.
        what: String,
        reason: String,
    },
    /// Any other failure, such as a request that no backup matches.
    #[error("{0}")]
    Other(String),
    /// Required WAL is missing from the archive.
    #[error(
        "the archive has no WAL from {from} on (segment {segment}), which is needed to reach {wanted}; this backup \
         can be restored up to {from} with `--to-lsn {from}`"
    )]
    MissingWal {
        /// End of the available WAL.
        from: Lsn,
        /// The first missing segment.
        segment: String,
        /// The requested recovery target.
        wanted: String,
    },
    /// Recovery ended before the requested target.
    #[error("recovery did not reach the requested point: {0}")]
    TargetNotReached(String),
    /// A restore would fill the disk.
    #[error(
        "{path} has {} MiB free, but {purpose} needs {} MiB: free some space or inodes, or use another disk",
        free >> 20, needed.div_ceil(1 << 20), path = path.display()
    )]
    NoSpace {
        path: PathBuf,
        purpose: &'static str,
        free: u64,
        needed: u64,
    },
    /// An operation timed out.
    #[error("{0} timed out")]
    Timeout(&'static str),
    /// The passphrase is unusable, or does not decrypt the archived keys.
    #[error("backup.passphrase_file {}: {reason}", path.display())]
    Passphrase {
        /// The configured file.
        path: PathBuf,
        reason: String,
    },
    /// The cluster state cannot be read.
    #[error("failed to read the cluster state: {0}")]
    Consensus(#[from] conclave_consensus::ConsensusError),
    /// The file store failed.
    #[error(transparent)]
    Files(#[from] conclave_filesync::FileSyncError),
    /// The server's OS account cannot be used.
    #[error(transparent)]
    Account(#[from] conclave_runtime::account::AccountError),
}

impl BackupError {
    /// Returns whether the repository works, but this cluster may not write to it yet.
    pub(crate) fn awaits_claim(&self) -> bool {
        matches!(self, Self::Claimed { .. } | Self::UnfinishedClaim | Self::Reverted)
    }

    pub(crate) fn other(error: impl std::fmt::Display) -> Self {
        Self::Other(error.to_string())
    }

    pub(crate) fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }

    pub(crate) fn query(what: &'static str) -> impl FnOnce(tokio_postgres::Error) -> Self {
        move |error| {
            let reason = error
                .as_db_error()
                .map_or_else(|| error.to_string(), |db| db.message().to_owned());
            Self::Query { what, reason }
        }
    }
}
