//! The evidence for irreversible steps (docs/reference/status-api.md#irreversible-steps). Only `contact` does I/O.

pub(crate) mod contact;
pub(crate) mod copies;
pub(crate) mod local_data;
pub(crate) mod presence;
pub(crate) mod report;
