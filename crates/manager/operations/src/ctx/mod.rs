//! The `ctx` object of a running operation, which scripts read, modify and call
//! (docs/applications/scripts.md#the-ctx-command).
//!
//! This module does no I/O. A request is either served from memory or turned into an [`Effect`] that the session
//! executes. The arguments of a request form an attribute path through the object. Templates access the same object.

mod arguments;
mod attributes;
mod budget;
mod model;
mod path;
mod query;
pub(crate) mod template;
#[cfg(test)]
mod tests;

pub(crate) use arguments::CtxError;
pub(crate) use attributes::related_to_json;
pub(crate) use model::select_value;
pub use model::{CtxModel, CtxResponse, DeclaredOutcome, DirtyProperties, Effect, Step};
pub use query::ManagerQuery;

use serde_json::Value;

/// Returns the arguments in the body of a request.
///
/// # Errors
/// Fails unless the body is a JSON object with a list `args`, within the limits on its size.
pub fn parse_ctx_request(body: &[u8]) -> Result<Vec<Value>, String> {
    let request = crate::bounded_json::parse::<Value>(body);
    let mut request = request.map_err(|reason| format!("a ctx request must be a JSON object: {reason}"))?;
    match request.get_mut("args").map(Value::take) {
        Some(Value::Array(arguments)) => Ok(arguments),
        _ => Err("a ctx request must have the form {\"args\": [...]}".into()),
    }
}
