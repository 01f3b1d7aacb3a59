//! The error type for validation and evaluation. It identifies the element by its dotted path and has no source
//! position.

use crate::ErrorClass;

/// An error in a blueprint, an input value or a function call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct BlueprintError {
    pub class: ErrorClass,
    /// The error code (docs/reference/language.md#errors), if the class has codes.
    pub code: Option<i32>,
    pub message: String,
    /// The dotted path within the plan or blueprint, such as `nodes.a.properties.b`; empty if the error is not about
    /// one element.
    pub path: String,
}

impl BlueprintError {
    /// Creates an error with a code.
    pub fn with_code(class: ErrorClass, code: i32, message: impl Into<String>, path: impl Into<String>) -> Self {
        Self {
            class,
            code: Some(code),
            message: message.into(),
            path: path.into(),
        }
    }

    /// Creates an error without a code.
    pub fn new(class: ErrorClass, message: impl Into<String>, path: impl Into<String>) -> Self {
        Self {
            class,
            code: None,
            message: message.into(),
            path: path.into(),
        }
    }

    /// Creates an error of class [`ErrorClass::Logic`].
    pub fn logic(code: i32, message: impl Into<String>, path: impl Into<String>) -> Self {
        Self::with_code(ErrorClass::Logic, code, message, path)
    }
}
