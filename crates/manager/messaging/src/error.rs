//! The error type of this crate.

use std::path::PathBuf;

use conclave_runtime::process::Stalled;

/// The reason why a broker is not running or not responding.
#[derive(Debug, thiserror::Error)]
pub enum MessagingError {
    /// RabbitMQ or Erlang is missing.
    #[error(
        "{component} was not found in {}: install the package rabbitmq-server, or set `rabbitmq_dir`",
        dir.display()
    )]
    NotInstalled {
        /// The missing component.
        component: &'static str,
        /// The directory that was searched.
        dir: PathBuf,
    },
    /// The broker's system account cannot be used.
    #[error(transparent)]
    Account(#[from] conclave_runtime::account::AccountError),
    /// A file cannot be read or written.
    #[error("failed to {action} {}: {source}", path.display())]
    File {
        /// The action that failed.
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// The server's process cannot be started.
    #[error("start {}: {source}", program.display())]
    Spawn { program: PathBuf, source: std::io::Error },
    /// One of the broker's ports cannot be bound.
    #[error(
        "{key}: cannot listen on {address}: {source}. Stop the process that is using the port, or choose another port"
    )]
    Port {
        /// The configuration key that sets the port.
        key: &'static str,
        address: std::net::SocketAddr,
        source: std::io::Error,
    },
    /// The server process exited.
    #[error("rabbitmq-server exited{exit_status}{log_excerpt}; see {}", log.display())]
    Exited {
        /// The exit code or signal. It is known only if this process started the server.
        exit_status: String,
        /// The log lines that show the cause. It may be empty.
        log_excerpt: String,
        /// The path of the full log.
        log: PathBuf,
    },
    /// The server did not finish starting.
    #[error("rabbitmq-server did not start: it {0}")]
    StartStalled(Stalled),
    /// The server had started, but no longer accepts connections.
    #[error("rabbitmq-server stopped responding: it {0}")]
    Unresponsive(Stalled),
    /// The server is busy, but keeps failing connections or requests.
    #[error("rabbitmq-server has passed no health check for {seconds} s")]
    Unhealthy { seconds: u64 },
    /// The server was stopped on purpose, to restart it with a new password.
    #[error("the member keys were rotated, so the broker needs its new password")]
    PasswordRotated,
    /// The server rejected a change to the agent accounts.
    #[error("failed to update the broker's accounts: {0}")]
    Accounts(String),
    /// The broker is running but did not respond in time.
    #[error("{action} timed out after {seconds} s")]
    Timeout {
        /// The action that timed out.
        action: &'static str,
        /// The timeout.
        seconds: u64,
    },
    /// The broker rejected a call, or the connection was lost.
    #[error("{action}: {source}")]
    Amqp {
        /// The action that failed.
        action: &'static str,
        /// The error from the broker or the library.
        source: Box<lapin::Error>,
    },
}

impl MessagingError {
    pub(crate) fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }

    pub(crate) fn amqp(action: &'static str) -> impl FnOnce(lapin::Error) -> Self {
        move |source| Self::Amqp {
            action,
            source: Box::new(source),
        }
    }
}
