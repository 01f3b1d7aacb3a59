//! What the end of an operation's process means (docs/reference/operation-protocol.md#python-processes). Pure.

use serde::Deserialize;
use serde_json::Value;

use crate::outcome::{ErrorCause, ErrorKind, OperationError};
use crate::python_text;

/// The content of `output.json`.
#[derive(Deserialize)]
#[serde(tag = "type", content = "payload", rename_all = "lowercase")]
enum Output {
    Result(Value),
    Error(Raised),
}

/// An exception as the library writes it.
#[derive(Deserialize)]
struct Raised {
    exception_type: String,
    message: Value,
    known_exception_type: String,
    #[serde(default)]
    known_exception_type_args: Vec<Value>,
    #[serde(default)]
    known_exception_type_kwargs: Details,
    #[serde(default)]
    traceback: Option<String>,
}

#[derive(Default, Deserialize)]
struct Details {
    #[serde(default)]
    causes: Option<Vec<Value>>,
}

/// The result of a process that ended by itself with this code (below zero: a signal) and left this output.
///
/// # Errors
/// What the operation raised, or how its process ended without a word.
pub(super) fn judge(code: i32, output: &[u8]) -> Result<Value, OperationError> {
    match serde_json::from_slice(output) {
        Ok(Output::Result(value)) if code == 0 => Ok(value),
        Ok(Output::Error(raised)) if code == 0 => Err(raised.into_error()),
        _ if code < 0 => Err(OperationError::non_recoverable(format!(
            "Process terminated (rc={code})"
        ))),
        _ => Err(OperationError::non_recoverable(format!(
            "Unhandled exception occurred in operation dispatch (rc={code}): see operations.log in the \
             deployment's working directory"
        ))),
    }
}

impl crate::Outcome {
    /// What the reply of a Python agent means (docs/reference/operation-protocol.md#replies).
    #[must_use]
    pub fn from_reply(body: &[u8]) -> Self {
        let reply: Value = serde_json::from_slice(body).unwrap_or_default();
        if reply["ok"] == true {
            return Self::Succeeded(reply["result"].clone());
        }
        let own = |_| {
            OperationError::recoverable(format!(
                "the agent has failed: {}",
                python_text::display(&reply["error"])
            ))
        };
        Self::Failed(Raised::deserialize(&reply["error"]).map_or_else(own, Raised::into_error))
    }
}

impl Raised {
    fn into_error(self) -> OperationError {
        let kind = match self.known_exception_type.as_str() {
            "OperationRetry" => ErrorKind::Retry,
            "NonRecoverableError" | "HttpException" => ErrorKind::NonRecoverable,
            _ => ErrorKind::Recoverable,
        };
        let message = python_text::display(&self.message);
        let mut causes: Vec<ErrorCause> = self
            .known_exception_type_kwargs
            .causes
            .unwrap_or_default()
            .iter()
            .map(cause)
            .collect();
        if kind != ErrorKind::Retry {
            causes.push(ErrorCause {
                message: message.clone(),
                type_name: self.exception_type.clone(),
                traceback: self.traceback.clone().unwrap_or_default(),
            });
        }
        // An address and a status are no pause.
        let pause = self.known_exception_type_args.first();
        OperationError {
            kind,
            retry_after: pause
                .filter(|_| kind != ErrorKind::NonRecoverable)
                .and_then(python_text::seconds),
            type_name: self.exception_type,
            message,
            traceback: self.traceback,
            causes,
        }
    }
}

/// Plugins make causes themselves, so that anything may be missing.
fn cause(given: &Value) -> ErrorCause {
    let text = |key: &str| {
        given
            .get(key)
            .filter(|value| !value.is_null())
            .map(python_text::display)
    };
    ErrorCause {
        message: text("message").unwrap_or_else(|| python_text::display(given)),
        type_name: text("type").unwrap_or_default(),
        traceback: text("traceback").unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn raised(known: &str, arguments: Value, causes: Value) -> OperationError {
        let output = json!({"type": "error", "payload": {
            "exception_type": "Mine", "message": "no", "known_exception_type": known, "known_exception_type_args": arguments,
            "known_exception_type_kwargs": {"causes": causes}, "append_message": false, "traceback": "line 1",
        }});
        judge(0, output.to_string().as_bytes()).unwrap_err()
    }

    #[test]
    fn a_result_is_any_value() {
        assert_eq!(
            judge(0, br#"{"type": "result", "payload": [1, null]}"#),
            Ok(json!([1, null]))
        );
        assert_eq!(judge(0, br#"{"type": "result", "payload": null}"#), Ok(Value::Null));
    }

    #[test]
    fn the_nearest_known_class_decides_about_retries() {
        let error = raised("RecoverableError", json!(["9"]), json!([]));
        assert_eq!((error.kind, error.retry_after), (ErrorKind::Recoverable, Some(9.0)));
        assert_eq!(error.type_name, "Mine");
        assert_eq!(
            raised("NonRecoverableError", json!([]), json!(null)).kind,
            ErrorKind::NonRecoverable
        );
        let http = raised("HttpException", json!(["http://x", 404]), json!([]));
        assert_eq!((http.kind, http.retry_after), (ErrorKind::NonRecoverable, None));
        let retry = raised("OperationRetry", json!([0.5]), json!([]));
        assert_eq!((retry.kind, retry.retry_after), (ErrorKind::Retry, Some(0.5)));
        assert!(retry.causes.is_empty());
    }

    #[test]
    fn the_error_itself_is_the_last_cause() {
        let causes = json!([{"message": "first", "type": "E", "traceback": null}, "odd"]);
        let error = raised("RecoverableError", json!([null]), causes);
        let messages: Vec<_> = error.causes.iter().map(|cause| cause.message.as_str()).collect();
        assert_eq!(messages, ["first", "odd", "no"]);
        assert_eq!(error.causes[2].traceback, "line 1");
    }

    #[test]
    fn a_process_that_says_nothing_has_failed_for_good() {
        for (code, output, said) in [
            (1, r#"{"type": "result", "payl"#, "rc=1"),
            (-9, "", "Process terminated (rc=-9)"),
            (0, "", "rc=0"),
            (1, r#"{"type": "result", "payload": 1}"#, "rc=1"),
        ] {
            let error = judge(code, output.as_bytes()).unwrap_err();
            assert!(
                error.kind == ErrorKind::NonRecoverable && error.message.contains(said),
                "{error:?}"
            );
        }
    }
}
