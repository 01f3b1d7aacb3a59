//! What can go wrong.

use std::path::PathBuf;

use conclave_catalog::database::Lsn;

/// Why a backup was not made, or cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The place where backups are kept refuses or cannot be reached.
    #[error("{what} in {place}: {source}")]
    Depot {
        /// What was tried.
        what: String,
        /// Where.
        place: String,
        /// The answer.
        source: Box<object_store::Error>,
    },
    /// Something of that name and with other content is there: it is never overwritten.
    #[error(
        "{name} already exists in {place} with different content: either two databases archive to the same target, \
         or the object is damaged. Give this cluster its own backup.target"
    )]
    Conflict {
        /// Its name.
        name: String,
        /// Where.
        place: String,
    },
    /// Another cluster archives there.
    #[error(
        "{place} is the backup target of cluster {owner}, so this cluster can only read it. Give this cluster its \
         own backup.target, or run `conclave backup claim` if the other cluster is permanently gone"
    )]
    Claimed {
        /// Where.
        place: String,
        /// Which cluster, and which of its lives.
        owner: String,
    },
    /// The target cannot be used.
    #[error("backup.target {target:?}: {reason}")]
    Target {
        /// As configured.
        target: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A file operation on this node failed.
    #[error("failed to {what} {path}: {source}", path = path.display())]
    File {
        /// What was tried.
        what: &'static str,
        /// On which path.
        path: PathBuf,
        /// The system's answer.
        source: std::io::Error,
    },
    /// One of PostgreSQL's programs failed.
    #[error("{program} failed: {output}")]
    Program {
        /// Which.
        program: &'static str,
        /// What it said last.
        output: String,
    },
    /// A query failed.
    #[error("{what}: {reason}")]
    Query {
        /// What it was for.
        what: &'static str,
        /// What the server said.
        reason: String,
    },
    /// What was read is not what was written.
    #[error("{what} is damaged: {reason}. Restore from another backup: `conclave backup list` shows them")]
    Damaged {
        /// Which object.
        what: String,
        /// How that is known.
        reason: String,
    },
    /// Nothing fits what was asked for.
    #[error("{0}")]
    Nothing(String),
    /// Log that is needed is not in the archive.
    #[error(
        "the archive has no WAL from {from} on (segment {segment}), which is needed to reach {wanted}; this backup \
         can be restored up to {from} with `--to-lsn {from}`"
    )]
    MissingLog {
        /// The end of what is there.
        from: Lsn,
        /// The first segment that is not.
        segment: String,
        /// What for.
        wanted: String,
    },
    /// The recovery ended before the point that was asked for.
    #[error("recovery did not reach the requested point: {0}")]
    NotReached(String),
    /// It took too long.
    #[error("{0} timed out")]
    Timeout(&'static str),
    /// The account of the server cannot be used.
    #[error(transparent)]
    Account(#[from] conclave_runtime::account::AccountError),
}

impl BackupError {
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
