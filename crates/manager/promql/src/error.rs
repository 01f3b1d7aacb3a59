//! The error type of the PromQL engine.

/// An error from parsing or evaluating a query.
#[derive(Debug, thiserror::Error)]
pub enum PromqlError {
    /// The query is not valid PromQL, or its parameters are invalid.
    #[error("{0}")]
    Invalid(String),
    /// The query is valid PromQL but uses a feature that this engine does not support.
    #[error("{0} is not supported by the built-in PromQL engine; use a Prometheus server that scrapes /metrics")]
    Unsupported(String),
    /// Two series in a result, or on one side of an operator, have the same labels.
    #[error("two series have the labels {0} at the same time: aggregate them, or match with group_left")]
    Ambiguous(String),
    /// The query would need too much memory or time.
    #[error("the query needs more than {0} {1}: choose fewer series, a shorter time or a longer step")]
    TooLarge(usize, &'static str),
}

pub(crate) type Result<T> = std::result::Result<T, PromqlError>;

pub(crate) fn unsupported<T>(feature: impl Into<String>) -> Result<T> {
    Err(PromqlError::Unsupported(feature.into()))
}

pub(crate) fn invalid<T>(reason: impl Into<String>) -> Result<T> {
    Err(PromqlError::Invalid(reason.into()))
}
