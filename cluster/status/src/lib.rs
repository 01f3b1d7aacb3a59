//! The cluster status: what each node reports about itself, and the health that follows from all reports.
//!
//! Each component has one [`details`] type. Its producer, the status API, the OpenAPI document, the console and the
//! command line all use that type. The [`rolling_restart`] makes its decisions from the status.
//!
//! This crate does no I/O. `conclave-status-api` collects and serves the status.

mod agents;
mod assess;
mod availability;
mod backup_risks;
mod cause_code;
pub mod clock_skew;
pub mod details;
mod drills;
pub mod example;
mod links;
mod member_changes;
mod outages;
mod planned_work;
mod primary_changes;
mod reachability;
mod redaction;
mod report;
mod risks;
pub mod rolling_restart;
mod root_causes;
mod services;
mod status;
mod upgrade;
mod virtual_ip;

pub use agents::{AgentList, MissingAgents};
pub use assess::Assessment;
pub use availability::{Availability, FailoverTimes, Period};
pub use cause_code::{CauseCode, Severity};
pub use conclave_cluster_state::{Origin, Trigger};
pub use drills::{
    DrillLock, DrillNode, DrillOutcome, DrillReport, DrillResult, FailedWrites, FaultWindow, LatencySample, Objective,
    OperationCounts, Phase, RestoreReport, RunningDrill, SignedDrillReport, StepReport, UserWrites, fault_kind,
};
pub use outages::{Outage, OutageCause};
pub use planned_work::{PlannedWork, PrimaryMove, is_startup_symptom};
pub use primary_changes::{FailoverTrigger, PrimaryChangeRecord};
pub use reachability::{AddressFailure, Reachability};
pub use redaction::{Administrator, REDACTED};
pub use report::{Component, ComponentHealth, Components, NodeReport, Problem};
pub use root_causes::RootCause;
pub use services::{Service, ServiceHealth};
pub use status::{Cause, ClusterStatus, Health, LeaderStatus, NodeStatus};
pub use upgrade::UpgradeStatus;
pub use virtual_ip::VirtualIpStatus;
