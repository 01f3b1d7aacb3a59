//! Logging setup for the process, and support for its [`metrics`].
//!
//! Each event is one line on standard error, as text or as JSON. The levels are used as follows:
//! *error* needs an operator, *warn* may need one, *info* is a notable state change, and *debug* is for
//! troubleshooting.
//!
//! This crate is independent of what is logged.

pub mod metrics;

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::time::SystemTime;

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Text, coloured on a terminal.
    Text,
    /// One JSON object per line.
    Json,
}

/// An error from setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter is invalid. See `tracing-subscriber` for the syntax.
    #[error("log filter {filter:?}: {reason}")]
    Filter { filter: String, reason: String },
    /// [`init`] was called twice.
    #[error("failed to set up logging: {0}")]
    Setup(Box<dyn std::error::Error + Send + Sync>),
}

/// Sends log lines to standard error. The filter is `CONCLAVE_LOG` if it is set, and otherwise `filter` (such as
/// `info,openraft=warn`).
///
/// # Errors
/// Fails if the filter is invalid or logging is already set up.
pub fn init(filter: &str, format: Format) -> Result<(), TelemetryError> {
    let directives = std::env::var("CONCLAVE_LOG").unwrap_or_else(|_| filter.to_owned());
    let filter = EnvFilter::try_new(&directives).map_err(|error| TelemetryError::Filter {
        filter: directives,
        reason: error.to_string(),
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(SystemTime)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr);
    let outcome = match format {
        Format::Text => builder.try_init(),
        Format::Json => builder.json().try_init(),
    };
    outcome.map_err(TelemetryError::Setup)
}
