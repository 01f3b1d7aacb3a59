//! Failover drills on a running cluster. See docs/operations/failover.md#drills.
//!
//! A [`Runner`] on any node drives the drill over HTTPS, and measures it as a client. Each manager is a [`DrillTarget`]
//! that injects faults into its own node, so no SSH access is needed. A fault lasts only while the runner renews
//! its lease.

mod client;
mod fault;
mod fault_progress;
mod lease;
mod measure;
mod partition;
mod plan;
mod probes;
mod process_fault;
mod protocol;
mod recorder;
mod restore;
mod run;
mod runner;
mod schedule;
mod target;
mod user_address;
mod workflows;

pub use lease::Lease;
pub use measure::Objectives;
pub use plan::{FaultOptions, Step};
pub use process_fault::{ProcessFault, run_process_fault, wait_for_end_of_kill};
pub use protocol::is_drill_running;
pub use runner::{Preview, PreviewStep, Runner};
pub use schedule::DrillSchedule;
pub use target::DrillTarget;
