//! PromQL: which samples a query needs, and what it makes of them (docs/metrics.md#promql). Pure.
//!
//! All times are milliseconds since 1970. Each part of an expression is evaluated once, for all steps.
//!
//! Must not know: where samples are stored, HTTP.

mod aggregations;
mod answer;
mod error;
mod evaluation;
mod functions;
mod operators;
mod query;
mod selection;
mod statistics;
mod vector;
mod windows;

pub use answer::Answer;
pub use error::PromqlError;
pub use query::{Query, Steps};
pub use selection::{Kept, Labels, NAME, Sample, Selection, Series, Thinning};
