//! Health check definitions and results (docs/reference/consul.md#services-and-checks).
//!
//! Results arrive as commands. This module does not run or schedule checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The check that every cluster member has. It shows whether the leader considers the member alive.
pub const SERF_HEALTH: &str = "serfHealth";
/// Maximum size of a check's output. Longer output is truncated.
pub const MAX_OUTPUT_BYTES: usize = 4096;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    /// Healthy.
    Passing,
    /// Working, but degraded.
    Warning,
    /// Not working.
    Critical,
}

impl CheckStatus {
    /// Returns Consul's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

impl std::str::FromStr for CheckStatus {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "passing" => Ok(Self::Passing),
            "warning" => Ok(Self::Warning),
            "critical" => Ok(Self::Critical),
            _ => Err(()),
        }
    }
}

/// The way in which a check runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CheckKind {
    /// The check does not run. Its status is set externally.
    #[default]
    Passive,
    /// The check becomes critical unless its owner reports within the TTL.
    Ttl {
        /// The TTL in milliseconds.
        millis: u64,
    },
    /// An HTTP request. Status 2xx is passing, 429 is a warning, and anything else is critical.
    Http {
        /// `http://…` or `https://…`.
        url: String,
        /// The request method; GET if empty.
        method: String,
        /// The request headers.
        headers: BTreeMap<String, Vec<String>>,
        /// The request body.
        body: String,
        /// Whether to skip certificate verification.
        tls_skip_verify: bool,
        /// The name that the certificate must contain, if it differs from the URL's host.
        tls_server_name: String,
    },
    /// A TCP connection attempt.
    Tcp {
        /// `host:port`.
        address: String,
    },
}

/// The registered configuration of a check.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CheckDefinition {
    pub kind: CheckKind,
    /// The interval between runs.
    pub interval_ms: u64,
    /// The timeout for one run.
    pub timeout_ms: u64,
    /// The check's service is deregistered after the check has been critical for this long.
    pub deregister_after_ms: Option<u64>,
}

/// A check with its latest result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Unique on its node.
    pub id: Arc<str>,
    /// Display name.
    pub name: String,
    /// Free-form description.
    pub notes: String,
    pub status: CheckStatus,
    /// The output of the latest run or report.
    pub output: String,
    /// The service that the check belongs to, or `None` for a node check.
    pub service_id: Option<Arc<str>>,
    pub definition: CheckDefinition,
    /// The Raft index at which the check was created.
    pub create_index: u64,
    /// The Raft index of the last change.
    pub modify_index: u64,
    /// The Raft index at which the check entered its current status. Returning to an earlier status sets a new index.
    #[serde(default)]
    pub status_index: u64,
}

/// A check as given in a registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckSpec {
    /// Unique on its node.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Free-form description.
    pub notes: String,
    /// The initial status. If `None`, an existing check keeps its status and a new check is critical.
    pub status: Option<CheckStatus>,
    /// The initial output.
    pub output: String,
    /// The service that the check belongs to, or `None` for a node check.
    pub service_id: Option<String>,
    pub definition: CheckDefinition,
}

/// Truncates `output` to at most [`MAX_OUTPUT_BYTES`], at a character boundary.
pub fn truncate_output(mut output: String) -> String {
    if output.len() > MAX_OUTPUT_BYTES {
        let end = (0..=MAX_OUTPUT_BYTES).rev().find(|end| output.is_char_boundary(*end));
        output.truncate(end.unwrap_or(0));
    }
    output
}
