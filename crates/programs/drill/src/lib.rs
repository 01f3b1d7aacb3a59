//! Failover drills on a running cluster. See docs/operations/drills.md.
//!
//! A [`Runner`] on any node drives the drill over HTTPS, and measures it as a client. Each manager is a [`DrillTarget`]
//! that injects faults into its own node, so no SSH access is needed. Every fault ends without the runner's help.

mod client;
mod measure;
mod partition;
mod plan;
mod process_fault;
mod protocol;
mod runner;
mod schedule;
mod target;
mod workflows;

pub use measure::Objectives;
pub use plan::Step;
pub use process_fault::{ProcessFault, run_process_fault};
pub use protocol::is_drill_running;
pub use runner::Runner;
pub use schedule::DrillSchedule;
pub use target::DrillTarget;
