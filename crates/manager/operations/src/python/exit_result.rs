//! Converts the exit code and output of a Python process into a result
//! (docs/development/operation-protocol.md#python-processes). Does no I/O.

use serde::Deserialize;
use serde_json::Value;

use crate::outcome::{ErrorCause, ErrorKind, OperationError};
use crate::python_text;

/// The library writes `output.json` piece by piece, so the file stops after this text if the result cannot be encoded.
const RESULT_PREFIX: &[u8] = br#"{"type": "result", "payload": "#;
const NOT_JSON: &str =
    "the operation returned a value that is not JSON: see operations.log in the deployment's working directory";

/// The content of `output.json`.
#[derive(Deserialize)]
#[serde(tag = "type", content = "payload", rename_all = "lowercase")]
enum Output {
    Result(Value),
    Error(PythonException),
}

/// An exception as Cloudify's library serializes it.
#[derive(Deserialize)]
struct PythonException {
    exception_type: String,
    message: Value,
    known_exception_type: String,
    #[serde(default)]
    known_exception_type_args: Vec<Value>,
    #[serde(default)]
    known_exception_type_kwargs: ExceptionKwargs,
    #[serde(default)]
    traceback: Option<String>,
    is_timeout: Option<bool>,
}

#[derive(Default, Deserialize)]
struct ExceptionKwargs {
    #[serde(default)]
    causes: Option<Vec<Value>>,
}

/// Returns the result of a process that exited on its own with this code and output. A negative code is a signal
/// number.
///
/// # Errors
/// Returns the exception that the operation raised, or a non-recoverable error if the process left no valid result.
pub(super) fn parse_result(code: i32, output: &[u8]) -> Result<Value, OperationError> {
    match crate::bounded_json::parse(output) {
        Ok(Output::Result(value)) if code == 0 => Ok(value),
        Ok(Output::Error(raised)) if code == 0 => Err(OperationError {
            is_timeout: Some(false),
            is_conclusive: true,
            ..raised.into_error()
        }),
        _ if code < 0 => Err(OperationError::non_recoverable(format!(
            "Process terminated (rc={code})"
        ))),
        Err(_) if code == 1 && output.starts_with(RESULT_PREFIX) => Err(OperationError::non_recoverable(NOT_JSON)),
        _ => Err(OperationError::non_recoverable(format!(
            "Unhandled exception occurred in operation dispatch (rc={code}): see operations.log in the \
             deployment's working directory"
        ))),
    }
}

/// Counts the result of a drift check that is not JSON as a drift. Such a check, like that of the Helm plugin, has
/// returned an object that describes the difference. The outcome of any other operation stays unknown.
pub(super) fn classify(error: OperationError, operation: &str) -> OperationError {
    match error.message == NOT_JSON && operation.ends_with(".check_drift") {
        true => error.conclusive(),
        false => error,
    }
}

impl crate::Outcome {
    /// Parses the reply of a Python agent (docs/development/operation-protocol.md#replies).
    #[must_use]
    pub fn from_reply(body: &[u8]) -> Self {
        let reply: Value = crate::bounded_json::parse(body).unwrap_or_default();
        if reply["ok"] == true {
            return Self::Succeeded(reply["result"].clone());
        }
        let agent_error = |_| {
            OperationError::recoverable(format!(
                "the agent has failed: {}",
                python_text::display(&reply["error"])
            ))
        };
        Self::Failed(
            PythonException::deserialize(&reply["error"]).map_or_else(agent_error, PythonException::into_error),
        )
    }
}

impl PythonException {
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
        // The arguments of an `HttpException` are a URL and a status, not a retry delay.
        let delay = self.known_exception_type_args.first();
        OperationError {
            kind,
            retry_after: delay
                .filter(|_| kind != ErrorKind::NonRecoverable)
                .and_then(python_text::seconds),
            type_name: self.exception_type,
            message,
            traceback: self.traceback,
            causes,
            is_timeout: self.is_timeout,
            is_conclusive: false,
        }
    }
}

/// Parses one cause. Plugins build causes themselves, so any field may be missing.
fn cause(entry: &Value) -> ErrorCause {
    let text = |key: &str| {
        entry
            .get(key)
            .filter(|value| !value.is_null())
            .map(python_text::display)
    };
    ErrorCause {
        message: text("message").unwrap_or_else(|| python_text::display(entry)),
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
            "exception_type": "Mine",
            "message": "no",
            "known_exception_type": known,
            "known_exception_type_args": arguments,
            "known_exception_type_kwargs": {"causes": causes},
            "append_message": false,
            "traceback": "line 1",
        }});
        parse_result(0, output.to_string().as_bytes()).unwrap_err()
    }

    #[test]
    fn result_can_be_any_json_value() {
        assert_eq!(
            parse_result(0, br#"{"type": "result", "payload": [1, null]}"#),
            Ok(json!([1, null]))
        );
        assert_eq!(
            parse_result(0, br#"{"type": "result", "payload": null}"#),
            Ok(Value::Null)
        );
    }

    #[test]
    fn known_exception_type_determines_retries() {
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
    fn a_result_that_is_not_json_is_conclusive_only_for_a_drift_check() {
        let error = parse_result(1, RESULT_PREFIX).unwrap_err();
        assert!(!classify(error.clone(), "lifecycle.check_drift").is_outcome_unknown());
        assert!(classify(error, "validation.check_status").is_outcome_unknown());
    }

    #[test]
    fn exit_without_valid_result_is_non_recoverable() {
        for (code, output, expected) in [
            (1, r#"{"type": "result", "payl"#, "rc=1"),
            (1, r#"{"type": "result", "payload": {"diff": "#, "is not JSON"),
            (-9, "", "Process terminated (rc=-9)"),
            (0, "", "rc=0"),
            (1, r#"{"type": "result", "payload": 1}"#, "rc=1"),
        ] {
            let error = parse_result(code, output.as_bytes()).unwrap_err();
            assert!(
                error.kind == ErrorKind::NonRecoverable && error.message.contains(expected),
                "{error:?}"
            );
        }
    }
}
