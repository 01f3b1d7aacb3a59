//! Integration tests of the workflow engine, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod batches;
mod composition;
mod consent;
mod golden;
mod lifecycle;
mod partial_states;
mod retry;
mod simulation;
mod support;
mod updates;
mod workflows;
