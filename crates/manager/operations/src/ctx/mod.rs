//! The `ctx` object of a running operation, which scripts read, modify and call (docs/scripts.md#the-ctx-command).
//!
//! This module does no I/O. A request is either served from memory or turned into an [`Effect`] that the session
//! executes. The arguments of a request form an attribute path through the object. Templates access the same object.

mod arguments;
mod attributes;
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
