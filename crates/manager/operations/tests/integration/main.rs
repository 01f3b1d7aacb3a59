//! Integration tests of script and Python operations, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod component_lifecycle;
mod python;
mod scripts;
mod support;
mod tenants;
