//! Why a query has no answer.

/// Why a query has no answer.
#[derive(Debug, thiserror::Error)]
pub enum PromqlError {
    /// It is no PromQL, or its parameters make no sense.
    #[error("{0}")]
    Invalid(String),
    /// It is PromQL, with a part that is not evaluated here.
    #[error("{0} is not supported by the built-in PromQL engine; use a Prometheus server that scrapes /metrics")]
    Unserved(String),
    /// Two series of a result, or of one side of an operator, cannot be told apart.
    #[error("two series have the labels {0} at the same time: aggregate them, or match with group_left")]
    Ambiguous(String),
    /// It takes too much memory or time.
    #[error("the query needs more than {0} {1}: choose fewer series, a shorter time or a longer step")]
    TooLarge(usize, &'static str),
}

pub(crate) type Result<T> = std::result::Result<T, PromqlError>;

pub(crate) fn unserved<T>(what: impl Into<String>) -> Result<T> {
    Err(PromqlError::Unserved(what.into()))
}

pub(crate) fn invalid<T>(why: impl Into<String>) -> Result<T> {
    Err(PromqlError::Invalid(why.into()))
}
