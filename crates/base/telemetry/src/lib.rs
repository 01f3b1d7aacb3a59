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

/// The log targets of crates that had another name in releases 1 and 2.
const RENAMED_TARGETS: [(&str, &str); 3] = [
    ("conclave_catalog", "conclave_cluster_state"),
    ("conclave_fleet", "conclave_agent_manager"),
    ("conclave_intake", "conclave_services"),
];

/// Translates former crate names, so that filters written for an earlier release keep working.
fn with_current_targets(filter: &str) -> String {
    let translate = |directive: &str| {
        RENAMED_TARGETS
            .iter()
            .find_map(|(former, current)| Some(format!("{current}{}", directive.trim().strip_prefix(former)?)))
            .unwrap_or_else(|| directive.to_owned())
    };
    filter.split(',').map(translate).collect::<Vec<_>>().join(",")
}

/// Sends log lines to standard error. The filter is `CONCLAVE_LOG` if it is set, and otherwise `filter` (such as
/// `info,openraft=warn`).
///
/// # Errors
/// Fails if the filter is invalid or logging is already set up.
pub fn init(filter: &str, format: Format) -> Result<(), TelemetryError> {
    let directives = std::env::var("CONCLAVE_LOG").unwrap_or_else(|_| filter.to_owned());
    let filter = EnvFilter::try_new(with_current_targets(&directives)).map_err(|error| TelemetryError::Filter {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_accept_former_crate_names() {
        assert_eq!(
            with_current_targets("info,conclave_fleet::ssh=debug,conclave_postgres=warn"),
            "info,conclave_agent_manager::ssh=debug,conclave_postgres=warn"
        );
    }
}
