//! The `ctx` object of a running operation: what scripts read, set and ask for (docs/scripts.md#the-ctx-command).
//!
//! Pure: a request is answered from memory, or turned into an [`Effect`] that the session carries out. Requests name a path
//! through the object, one word per argument; templates walk through the same object.

mod arguments;
mod attributes;
mod model;
mod path;
mod question;
pub(crate) mod template;
#[cfg(test)]
mod tests;

pub(crate) use arguments::Failure;
pub(crate) use attributes::related;
pub(crate) use model::read;
pub use model::{Answer, CtxModel, Dirty, Effect, Step, Verdict};
pub use question::Question;
