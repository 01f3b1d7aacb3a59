//! The states of an execution and the transitions between them (docs/applications/workflows.md#states-of-an-execution).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The status of an execution, with the names that clients use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExecutionStatus {
    /// Scheduled to start in the future.
    Scheduled,
    /// Waiting for another execution.
    Queued,
    /// Waiting for a manager to claim it.
    Pending,
    /// Running.
    Started,
    /// A graceful cancellation was requested.
    Cancelling,
    /// A forced cancellation was requested.
    ForceCancelling,
    /// A kill was requested.
    KillCancelling,
    /// Stopped by a cancellation.
    Cancelled,
    /// Stopped by an error.
    Failed,
    /// Finished successfully. Clients display this as "completed".
    Terminated,
}

/// The string is not a valid execution status.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an execution status")]
pub struct UnknownExecutionStatus(pub String);

impl ExecutionStatus {
    pub const ALL: [Self; 10] = [
        Self::Scheduled,
        Self::Queued,
        Self::Pending,
        Self::Started,
        Self::Cancelling,
        Self::ForceCancelling,
        Self::KillCancelling,
        Self::Cancelled,
        Self::Failed,
        Self::Terminated,
    ];

    /// Returns the name that the database and clients use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Queued => "queued",
            Self::Pending => "pending",
            Self::Started => "started",
            Self::Cancelling => "cancelling",
            Self::ForceCancelling => "force_cancelling",
            Self::KillCancelling => "kill_cancelling",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
            Self::Terminated => "terminated",
        }
    }

    /// Returns whether this is a final status.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Cancelled | Self::Failed | Self::Terminated)
    }

    /// Returns whether any kind of cancellation is in progress.
    pub fn is_cancelling(self) -> bool {
        matches!(self, Self::Cancelling | Self::ForceCancelling | Self::KillCancelling)
    }

    /// Returns whether a status update may change this status to `next`. The cancel and resume actions have their own
    /// rules.
    pub fn can_transition_to(self, next: Self) -> bool {
        match self {
            _ if self == next => true,
            Self::Cancelled | Self::Failed | Self::Terminated => false,
            Self::Cancelling | Self::ForceCancelling | Self::KillCancelling => {
                matches!(next, Self::Cancelled | Self::Failed)
            }
            Self::Scheduled | Self::Queued | Self::Pending | Self::Started => true,
        }
    }
}

impl std::fmt::Display for ExecutionStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for ExecutionStatus {
    type Err = UnknownExecutionStatus;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|status| status.as_str() == text)
            .ok_or_else(|| UnknownExecutionStatus(text.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_status_round_trips() {
        for status in ExecutionStatus::ALL {
            assert_eq!(status.as_str().parse(), Ok(status));
            assert_eq!(serde_json::to_value(status).unwrap(), status.as_str());
        }
        assert!("running".parse::<ExecutionStatus>().is_err());
    }

    #[test]
    fn final_statuses_cannot_change_and_cancelling_cannot_succeed() {
        for final_status in ExecutionStatus::ALL.into_iter().filter(|status| status.is_final()) {
            for next in ExecutionStatus::ALL {
                assert_eq!(final_status.can_transition_to(next), final_status == next);
            }
        }
        assert!(!ExecutionStatus::Cancelling.can_transition_to(ExecutionStatus::Terminated));
        assert!(ExecutionStatus::Cancelling.can_transition_to(ExecutionStatus::Failed));
        assert!(ExecutionStatus::Pending.can_transition_to(ExecutionStatus::Started));
    }
}
