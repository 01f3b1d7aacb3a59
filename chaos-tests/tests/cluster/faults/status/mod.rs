//! The status API, metrics and alerts during faults.

mod alerts;
mod availability;
pub(crate) mod contract;
pub(crate) mod history;
mod liveness;
mod metrics_reference;
mod monitoring;
mod webhook_rules;
