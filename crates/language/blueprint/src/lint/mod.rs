//! Finds likely mistakes that the language accepts (docs/reference/language.md#likely-mistakes). The checks read the
//! merged document, so they also work on a blueprint that has errors or lacks a plugin.

mod elements;
mod misspelled_calls;
mod string_values;
mod unknown_operations;

use conclave_yaml::SourcePosition;

use crate::diagnostic::ErrorReport;
use crate::document::Document;
use crate::{BlueprintError, ErrorClass};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LintLevel {
    /// A definition or a value is certain to be lost.
    Loss,
    /// The construct is probably unintended.
    Suspicious,
}

/// A likely mistake at a source position.
pub(crate) struct Lint {
    pub(crate) level: LintLevel,
    pub(crate) error: BlueprintError,
    pub(crate) position: SourcePosition,
    pub(crate) suggestion: Option<String>,
}

impl Lint {
    pub(crate) fn loss(error: BlueprintError, position: SourcePosition) -> Self {
        Self {
            level: LintLevel::Loss,
            error,
            position,
            suggestion: None,
        }
    }

    pub(crate) fn suspicious(message: String, position: SourcePosition, suggestion: Option<String>) -> Self {
        Self {
            level: LintLevel::Suspicious,
            error: BlueprintError::new(ErrorClass::Format, message, ""),
            position,
            suggestion,
        }
    }
}

pub(crate) fn find_lints(document: &Document, report: &ErrorReport) -> Vec<Lint> {
    let mut lints = misspelled_calls::find(document);
    lints.extend(unknown_operations::find(document));
    lints.extend(string_values::find(document, report));
    lints
}
