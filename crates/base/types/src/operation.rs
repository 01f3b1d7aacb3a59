//! The states of a task in a stored graph (docs/applications/workflows.md#tasks).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of an operation, with the names that clients use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// Not ready, or not yet dispatched.
    Pending,
    /// Being dispatched to a worker.
    Sending,
    /// Dispatched to a worker.
    Sent,
    /// Claimed by a worker and running.
    Started,
    /// Finished with a stored result that the workflow code has not processed yet.
    #[serde(rename = "response-sent")]
    ResponseSent,
    /// Failed, and will be retried under a new ID.
    Rescheduled,
    /// Finished successfully.
    Succeeded,
    /// Finished with an error.
    Failed,
}

/// The string is not a valid operation state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an operation state")]
pub struct UnknownOperationState(pub String);

impl OperationState {
    pub const ALL: [Self; 8] = [
        Self::Pending,
        Self::Sending,
        Self::Sent,
        Self::Started,
        Self::ResponseSent,
        Self::Rescheduled,
        Self::Succeeded,
        Self::Failed,
    ];

    /// Returns the name that the database and clients use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Sending => "sending",
            Self::Sent => "sent",
            Self::Started => "started",
            Self::ResponseSent => "response-sent",
            Self::Rescheduled => "rescheduled",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
        }
    }

    /// Returns whether this is a final state.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Rescheduled | Self::Succeeded | Self::Failed)
    }
}

impl std::fmt::Display for OperationState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for OperationState {
    type Err = UnknownOperationState;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|state| state.as_str() == text)
            .ok_or_else(|| UnknownOperationState(text.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_round_trips() {
        for state in OperationState::ALL {
            assert_eq!(state.as_str().parse(), Ok(state));
            assert_eq!(serde_json::to_value(state).unwrap(), state.as_str());
        }
    }
}
