//! A YAML parser for blueprints and configuration files. It follows the YAML 1.1 rules for scalars and merge keys, and
//! records the source position of every value.
//!
//! The result is a tree of [`Node`]s with file, line and column. An alias shares its anchor's value, and the expanded
//! size is limited. `<<` merges are applied, and the last of several duplicate keys wins
//! (docs/reference/language.md#yaml). Time and memory are bounded even for malicious input.
//!
//! A scanner splits the input into tokens, and a composer builds the tree from them. This crate does no I/O and does
//! not interpret the values.

mod binary;
mod block_scalar;
mod compose;
mod construct;
mod cursor;
mod decode;
mod error;
mod flow_scalar;
mod node;
mod parse;
mod scalar;
mod scanner;
mod spaces;
mod tag;
mod timestamp;
mod token;

pub use construct::{DuplicateKey, RespelledScalars};
pub use decode::decode;
pub use error::{Stage, YamlError};
pub use node::{Kind, Node, SharedStr, SourcePosition};
pub use parse::{Limits, duplicate_keys, parse, parse_exact, parse_source, respelled_scalars};
pub use spaces::explain_unusual_space;

/// Parses YAML into JSON, discarding source positions.
///
/// # Errors
/// Fails if the input is not valid YAML, exceeds a default limit, or contains something that JSON cannot represent,
/// such as a list as a key.
pub fn to_json(text: &str) -> Result<serde_json::Value, YamlError> {
    Ok(parse(text, &Limits::default())?.to_json())
}
