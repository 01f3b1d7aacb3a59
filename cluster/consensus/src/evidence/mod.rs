//! The evidence for irreversible steps (docs/operations/irreversible-steps.md). Only `contact` does I/O.

pub(crate) mod contact;
pub(crate) mod copies;
pub(crate) mod local_data;
pub(crate) mod presence;
pub(crate) mod report;
