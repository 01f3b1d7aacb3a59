//! The outcome of an operation, and its wire format (docs/development/operation-protocol.md#replies).

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::call::OperationContext;

/// The message of a timeout. Cloudify's agents and version 0.4 report and store a timeout only as this text.
pub const CLOUDIFY_TIMEOUT_MESSAGE: &str = "Process killed due to timeout";

/// The type of the error of a script that exits with a code other than 0.
pub(crate) const SCRIPT_FAILURE: &str = "ProcessException";

/// The outcome of one attempt at an operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation succeeded with this result, which is null if it returned nothing.
    Succeeded(Value),
    /// The operation failed. The error's kind determines whether it is retried.
    Failed(OperationError),
    /// The operation was cancelled. No reply is sent.
    Cancelled,
}

/// Whether a failed operation may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The operation is retried while attempts remain.
    Recoverable,
    /// The operation is not retried.
    NonRecoverable,
    /// The operation itself requested a retry.
    Retry,
}

/// The error of a failed operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OperationError {
    pub kind: ErrorKind,
    /// Seconds to wait before the retry, if the operation specified a delay.
    pub retry_after: Option<f64>,
    /// The exception class name that clients see (`ProcessException`, `NonRecoverableError`, ...).
    #[serde(rename = "type")]
    pub type_name: String,
    pub message: String,
    pub traceback: Option<String>,
    /// The chain of causes. The error itself is the last entry.
    pub causes: Vec<ErrorCause>,
    /// Whether the operation was killed after its timeout. Cloudify's agents and version 0.4 omit this field.
    pub is_timeout: Option<bool>,
    /// Whether the error is evidence about the resource although it has no traceback, as a script's exit code is.
    #[serde(default)]
    pub is_conclusive: bool,
}

/// One entry of an error's causes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorCause {
    pub message: String,
    /// The exception class name.
    #[serde(rename = "type")]
    pub type_name: String,
    /// The traceback, or an empty string if it is unknown.
    pub traceback: String,
}

impl OperationError {
    /// Creates an error that has only a class name and a message.
    pub fn new(kind: ErrorKind, type_name: &str, message: impl Into<String>) -> Self {
        let message = message.into();
        let cause = ErrorCause {
            message: message.clone(),
            type_name: type_name.to_owned(),
            traceback: String::new(),
        };
        let causes = if kind == ErrorKind::Retry {
            Vec::new()
        } else {
            vec![cause]
        };
        Self {
            kind,
            retry_after: None,
            type_name: type_name.to_owned(),
            message,
            traceback: None,
            causes,
            is_timeout: Some(false),
            is_conclusive: false,
        }
    }

    /// Creates a `NonRecoverableError`.
    pub fn non_recoverable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NonRecoverable, "NonRecoverableError", message)
    }

    /// Creates a `RecoverableError`.
    pub fn recoverable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Recoverable, "RecoverableError", message)
    }

    /// Creates the error for an operation that exceeded its timeout.
    pub(crate) fn timed_out(context: &OperationContext) -> Self {
        let seconds = context.timeout.unwrap_or_default();
        let message = format!("{CLOUDIFY_TIMEOUT_MESSAGE} of {seconds} seconds");
        let mut error = if context.timeout_recoverable {
            Self::recoverable(message)
        } else {
            Self::non_recoverable(message)
        };
        error.is_timeout = Some(true);
        error
    }

    /// Returns whether the operation was killed after its timeout, for an error from any kind of worker.
    pub fn has_timed_out(&self) -> bool {
        self.is_timeout
            .unwrap_or_else(|| self.message.contains(CLOUDIFY_TIMEOUT_MESSAGE))
    }

    /// Marks the error as evidence about the resource.
    #[must_use]
    pub fn conclusive(self) -> Self {
        Self {
            is_conclusive: true,
            ..self
        }
    }

    /// Returns whether the operation's own code has not reported this failure. Every error that Conclave creates has
    /// an unknown outcome, unless it is marked.
    pub fn is_outcome_unknown(&self) -> bool {
        // The reply of Cloudify's agent has no mark.
        let is_exception = self.traceback.as_ref().is_some_and(|traceback| !traceback.is_empty());
        let has_reported = self.is_conclusive || is_exception || self.type_name == SCRIPT_FAILURE;
        self.has_timed_out() || !has_reported
    }

    /// Adds a sentence to the message.
    pub(crate) fn append(&mut self, sentence: &str) {
        let own_cause = self.causes.last_mut().map(|cause| &mut cause.message);
        for message in own_cause.into_iter().chain([&mut self.message]) {
            *message = format!("{}. {sentence}", message.trim_end());
        }
    }

    /// Replaces NUL characters as in log lines, because the database cannot store them.
    pub fn replace_nul(&mut self) {
        let causes = self
            .causes
            .iter_mut()
            .flat_map(|cause| [&mut cause.message, &mut cause.traceback]);
        for text in causes.chain([&mut self.message]).chain(&mut self.traceback) {
            *text = text.replace('\0', "<NUL>");
        }
    }

    /// Returns the error in the format that replies and the database use.
    pub fn to_wire(&self) -> Value {
        let (known, arguments) = match self.kind {
            ErrorKind::Recoverable => ("RecoverableError", json!([self.retry_after])),
            ErrorKind::NonRecoverable => ("NonRecoverableError", json!([])),
            ErrorKind::Retry => ("OperationRetry", json!([self.retry_after])),
        };
        json!({
            "exception_type": self.type_name,
            "message": self.message,
            "known_exception_type": known,
            "known_exception_type_args": arguments,
            "known_exception_type_kwargs": {"causes": self.causes},
            "append_message": false,
            "traceback": self.traceback,
            "is_timeout": self.has_timed_out(),
        })
    }
}

impl Outcome {
    /// Returns the body of the reply, or `None` if no reply is sent.
    pub fn to_reply(&self) -> Option<Value> {
        match self {
            Self::Succeeded(result) => Some(json!({"ok": true, "result": result})),
            Self::Failed(error) => Some(json!({"ok": false, "error": error.to_wire()})),
            Self::Cancelled => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_recognized_by_its_text_only_in_a_reply_without_the_flag() {
        let is_timeout = |reply: &Value| {
            let outcome = Outcome::from_reply(reply.to_string().as_bytes());
            matches!(outcome, Outcome::Failed(error) if error.has_timed_out())
        };
        let mut masked = OperationError::timed_out(&OperationContext::default());
        masked.message = "********".into();
        assert!(is_timeout(&Outcome::Failed(masked).to_reply().unwrap()));
        let quoting = OperationError::recoverable(CLOUDIFY_TIMEOUT_MESSAGE);
        let mut reply = Outcome::Failed(quoting).to_reply().unwrap();
        assert!(!is_timeout(&reply));
        reply["error"].as_object_mut().unwrap().remove("is_timeout");
        assert!(is_timeout(&reply));
    }

    #[test]
    fn reply_matches_worker_wire_format() {
        let error = OperationError {
            retry_after: Some(9.0),
            ..OperationError::new(ErrorKind::Retry, "OperationRetry", "not yet")
        };
        let reply = Outcome::Failed(error).to_reply().unwrap();
        assert_eq!(reply["ok"], false);
        assert_eq!(reply["error"]["known_exception_type"], "OperationRetry");
        assert_eq!(reply["error"]["known_exception_type_args"], json!([9.0]));
        assert_eq!(
            Outcome::Succeeded(json!(1)).to_reply().unwrap(),
            json!({"ok": true, "result": 1})
        );
        assert_eq!(Outcome::Cancelled.to_reply(), None);
    }
}
