//! Integration tests of the PromQL evaluator, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod limits;
mod prometheus;
