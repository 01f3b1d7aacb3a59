//! The parts of a node's health report that serve as evidence. A part that is absent proves nothing.

use serde::Deserialize;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct MemberReport {
    pid: Option<u32>,
    started_at: Option<jiff::Timestamp>,
    parts: ReportedParts,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct ReportedParts {
    files: Option<ReportedPart<FileCopy>>,
    metrics: Option<ReportedPart<MetricsCopy>>,
    postgres: Option<ReportedPart<DatabaseCopy>>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportedPart<D> {
    details: Option<D>,
}

/// The state of a node's copy of the files.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct FileCopy {
    /// The manifest version that the other fields describe.
    pub(crate) seen: u64,
    pub(crate) missing: usize,
    /// The number of local changes that have not been replicated.
    pub(crate) edits: usize,
    pub(crate) error: Option<String>,
}

/// The state of a node's copy of the database.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DatabaseCopy {
    /// The epoch in which a primary serves clients.
    pub(crate) serving: Option<u64>,
    pub(crate) streaming: bool,
    checksums: Option<ReportedChecksums>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportedChecksums {
    damaged: bool,
}

#[derive(Debug, Clone, Deserialize)]
struct MetricsCopy {
    #[serde(default)]
    is_copying_history: bool,
}

impl MemberReport {
    /// Decodes a report. The result is empty for a node that is starting, which has no report yet.
    pub(crate) fn decode(report: &serde_json::Value) -> Self {
        Self::deserialize(report).unwrap_or_default()
    }

    pub(crate) fn files(&self) -> Option<&FileCopy> {
        self.parts.files.as_ref()?.details.as_ref()
    }

    pub(crate) fn database(&self) -> Option<&DatabaseCopy> {
        self.parts.postgres.as_ref()?.details.as_ref()
    }

    pub(crate) fn is_copying_metrics(&self) -> bool {
        let metrics = self.parts.metrics.as_ref().and_then(|part| part.details.as_ref());
        metrics.is_some_and(|metrics| metrics.is_copying_history)
    }

    /// Returns whether both reports are known to come from one manager process.
    pub(crate) fn is_same_process(&self, other: &Self) -> bool {
        self.pid.is_some() && self.pid == other.pid && self.started_at == other.started_at
    }
}

impl DatabaseCopy {
    pub(crate) fn is_damaged(&self) -> bool {
        self.checksums.as_ref().is_some_and(|checksums| checksums.damaged)
    }
}
