//! YAML parse errors.

use crate::SourcePosition;

/// The parsing stage that failed.
///
/// Code that reports errors to Cloudify's clients distinguishes grammar errors (`Parser`) from all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stage {
    /// Characters that are not allowed.
    Reader,
    /// Indentation, quotes, indicators.
    Scanner,
    /// The order of tokens.
    Parser,
    /// Anchors, aliases, several documents.
    Composer,
    /// Tags, keys, merges, numbers and dates out of range.
    Constructor,
    /// A resource limit of this parser.
    Limit,
}

/// An error from parsing YAML.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {}, column {}: {message}", position.line, position.column)]
pub struct YamlError {
    pub stage: Stage,
    pub message: String,
    pub position: SourcePosition,
}

impl YamlError {
    pub(crate) fn new(stage: Stage, message: impl Into<String>, position: SourcePosition) -> Self {
        Self {
            stage,
            message: message.into(),
            position,
        }
    }
}
