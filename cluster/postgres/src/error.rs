//! The error type of this crate.

use std::path::PathBuf;

use tokio_postgres::error::SqlState;

/// An error from managing this node's PostgreSQL server.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The PostgreSQL binaries are not installed.
    #[error(
        "PostgreSQL's programs were not found below {0}: install the package `postgresql`, or set postgres_bin_dir"
    )]
    NotInstalled(PathBuf),
    /// A file operation failed.
    #[error("failed to {what} {path}: {source}", path = path.display())]
    File {
        /// The operation that failed.
        what: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// One of PostgreSQL's programs failed.
    #[error("{program} failed: {output}")]
    Program {
        program: &'static str,
        /// The end of the program's output.
        output: String,
    },
    /// A query on the local server failed.
    #[error("local query ({what}): {reason}")]
    Query {
        /// The purpose of the query.
        what: &'static str,
        /// The server's error message.
        reason: String,
    },
    /// The server is running, but rejects connections because it is starting up or shutting down.
    #[error("postgres does not accept connections: {0}")]
    NotAcceptingConnections(String),
    /// The server also fails to start without data, so its settings or the machine are the cause.
    #[error("postgres cannot start even without data; check the parameters in `conclave cluster settings list`: {0}")]
    CannotStart(Box<Self>),
    /// An operation timed out.
    #[error("{0} timed out")]
    Timeout(&'static str),
    /// One of PostgreSQL's programs stopped making progress.
    #[error("{0} {1}")]
    Stalled(&'static str, conclave_runtime::process::Stalled),
    /// The server is not in the state that the replication configuration requires.
    #[error("{0}")]
    Unexpected(String),
    /// A server process did not exit.
    #[error("postgres: {0}")]
    NotEnded(#[from] conclave_runtime::process::KillTimeoutError),
    /// The server's operating system account cannot be used.
    #[error(transparent)]
    Account(#[from] conclave_runtime::account::AccountError),
    /// Failed to listen on a port or to use the node's identity.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
}

impl DatabaseError {
    pub(crate) fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }

    pub(crate) fn connect(error: tokio_postgres::Error) -> Self {
        match error.as_db_error() {
            Some(db) if *db.code() == SqlState::CANNOT_CONNECT_NOW => {
                Self::NotAcceptingConnections(db.message().to_owned())
            }
            _ if is_backlog_full(&error) => Self::Timeout("connecting to the server"),
            _ => Self::query("connect")(error),
        }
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

/// Returns whether a Unix socket has too many waiting connections. Its server is running, but does not accept them.
fn is_backlog_full(error: &tokio_postgres::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<std::io::Error>());
    cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::WouldBlock)
}

#[cfg(test)]
mod tests {
    use tokio::net::{UnixSocket, UnixStream};

    use super::*;

    #[tokio::test]
    async fn a_full_backlog_is_a_timeout_and_a_closed_socket_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".s.PGSQL.5432");
        let socket = UnixSocket::new_stream().unwrap();
        socket.bind(&path).unwrap();
        let listener = socket.listen(0).unwrap();
        let _waiting = UnixStream::connect(&path).await.unwrap();
        let mut config = tokio_postgres::Config::new();
        config.host_path(dir.path()).user("conclave");
        let connect = async || {
            let error = config.connect(tokio_postgres::NoTls).await.err().unwrap();
            DatabaseError::connect(error)
        };

        assert!(matches!(connect().await, DatabaseError::Timeout(_)));
        drop(listener);
        assert!(matches!(connect().await, DatabaseError::Query { .. }));
    }
}
