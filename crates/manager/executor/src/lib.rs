//! Runs executions: claims them, drives the pure engine, records every step, runs operations.
//!
//! Which manager runs an execution is the hash ring's choice over the live managers; the claim in the record, with its
//! epoch, makes it exclusive. A manager that dies leaves its executions to the others, which go on from the record. A manager
//! that only seemed dead finds its writes refused and stops.
//!
//! It knows nothing of HTTP, Raft or file replication: live managers, files and logs come through what [`Executor::start`] is
//! given.

mod admission;
mod assumptions;
mod availability;
mod children;
mod create;
mod data;
mod error;
mod events;
mod file_owner;
mod graphs;
mod groups;
mod handle;
mod library;
mod modification;
mod operation;
mod outside;
mod owners;
mod parameters;
mod plugin_workflow;
mod remote;
mod ring;
mod rows;
mod run;
mod schedules;
mod services;
mod supervisor;
mod update;
mod workflow_record;

pub use assumptions::{Assumptions, Named};
pub use availability::broken_rule;
pub use create::NewRequest;
pub use data::{DataError, DeploymentData, Section};
pub use error::{StartError, UpdateError};
pub use groups::GroupOrder;
pub use handle::{Executor, ExecutorOptions};
pub use library::OperationUpdate;
pub use outside::Resources;
pub use ring::Ring;
pub use rows::{RepeatedSuffix, new_dependencies, new_instances, new_node};
pub use update::{Outlook, UpdateOrder};
pub use workflow_record::{RecordError, WorkflowRecord};
