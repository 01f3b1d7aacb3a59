//! Integration tests of the blueprint language, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod evaluation;
mod expansion;
mod hello_world;
mod merging;
mod support;
mod validation;
