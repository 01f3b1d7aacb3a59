//! Runs executions: claims them, drives the pure engine, records every step, runs operations.
//!
//! Which manager runs an execution is the hash ring's choice over the live managers; the claim in the record, with its
//! epoch, makes it exclusive. A manager that dies leaves its executions to the others, which go on from the record. A manager
//! that only seemed dead finds its writes refused and stops.
//!
//! It knows nothing of HTTP, Raft or file replication: live managers, files and logs come through what [`Executor::start`] is
//! given.

mod admission;
mod children;
mod create;
mod data;
mod events;
mod graphs;
mod groups;
mod leftovers;
mod modification;
mod operation;
mod owners;
mod parameters;
mod plugin_workflow;
mod ring;
mod rows;
mod run;
mod schedules;
mod services;
mod supervisor;
mod update;

pub use create::{NewRequest, StartError};
pub use data::{DataError, DeploymentData, Section};
pub use groups::GroupOrder;
pub use leftovers::clear_leftovers;
pub use plugin_workflow::{OperationUpdate, RecordError, WorkflowRecord};
pub use rows::{KnownSecrets, RandomSuffix, new_dependencies, new_instances, new_node};
pub use supervisor::{Executor, ExecutorOptions, LogOutlet, Resources};
pub use update::{Outlook, UpdateError, UpdateOrder};
