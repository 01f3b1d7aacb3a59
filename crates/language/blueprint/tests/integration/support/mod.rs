//! Helpers shared by the tests.

pub mod ids;
pub mod templates;
