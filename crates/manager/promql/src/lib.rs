//! A PromQL engine. It determines which samples a query needs and evaluates the query over them
//! (docs/applications/metrics.md#promql). This crate does no I/O.
//!
//! All times are milliseconds since 1970. Each subexpression is evaluated once, for all steps together.
//!
//! This crate must not depend on sample storage or on HTTP.

mod aggregations;
mod error;
mod evaluation;
mod functions;
mod operators;
mod query;
mod result;
mod selection;
mod statistics;
mod vector;
mod windows;

pub use error::PromqlError;
pub use query::{Query, Steps};
pub use result::PromqlResult;
pub use selection::{DownsampleMethod, Downsampling, Labels, NAME_LABEL, Sample, Selection, Series};
