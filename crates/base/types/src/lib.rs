//! Domain types that several crates share: IDs, states, event records, cron schedules and cluster features.
//!
//! Values are parsed at the system boundary, so that internal code does not pass unvalidated strings. This crate
//! depends on no other part of Conclave.

mod credential;
mod cron;
mod event;
mod execution;
pub mod execution_token;
mod feature;
mod ids;
mod install_token;
mod label;
mod operation;
mod plugin;
mod secret_url;
mod size;
mod target_role;
mod webhook_format;

pub use credential::Credential;
pub use cron::{CronSchedule, CronSeconds, InvalidCron};
pub use event::{EventKind, EventRecord};
pub use execution::{ExecutionStatus, UnknownExecutionStatus};
pub use feature::{CLUSTER_VERSION, Feature, PREVIOUS_CLUSTER_VERSION};
pub use ids::{ExecutionId, GraphId, OperationId};
pub use install_token::InstallToken;
pub use label::{ALLOW_REINSTALL_LABEL, APPROVAL_LABEL, UPDATE_BATCH_LABEL};
pub use operation::{OperationState, UnknownOperationState};
pub use plugin::{Package, Wagon};
pub use secret_url::{SecretUrl, mask_url_credentials};
pub use size::format_size;
pub use target_role::TargetRole;
pub use webhook_format::WebhookFormat;
