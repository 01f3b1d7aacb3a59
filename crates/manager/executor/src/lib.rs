//! Runs executions: claims them, drives the workflow engine, records every step and runs the operations.
//!
//! A hash ring over the live managers chooses the manager for each execution. The claim in the database, with its
//! epoch, makes the ownership exclusive. When a manager dies, the others resume its executions from the database. If
//! the manager only appeared to be dead, the database rejects its writes and it stops running those executions.
//!
//! This crate does not depend on HTTP, Raft or file replication. It gets the live managers, the files and the log sink
//! from the options passed to [`Executor::start`].

// Proving that the deeply nested future of an execution is `Send` can exceed the default limit.
#![recursion_limit = "256"]

mod admission;
mod advised_commands;
mod assumptions;
mod availability;
mod central;
mod children;
mod clock_repair;
mod composition;
mod create;
mod data;
mod dependencies;
mod directory_lease;
mod dry_run;
mod error;
mod events;
mod failed_ends;
mod graphs;
mod groups;
mod handle;
mod heal_check;
mod hook_queue;
mod hooks;
mod hung_managers;
mod in_flight;
mod library_tasks;
mod log_filter;
mod mask;
mod modification;
mod operation;
mod operation_services;
mod owners;
mod parameters;
mod permissions;
mod plugin_workflow;
mod preview;
mod promotion;
mod protection;
mod provider_retry;
mod references;
mod remote;
mod request_budget;
mod ring;
mod rows;
mod run;
mod schedules;
mod startup_limit;
mod step;
mod supervisor;
mod tenant_tasks;
mod topology;
mod update;
mod workflow_recorder;

pub use assumptions::Assumptions;
pub use availability::violated_availability_rule;
pub use conclave_operations::{component, property_limit};
pub use conclave_workflow::{ChildWorkflow, PendingChanges, UpdateBatch};
pub use create::StartExecutionRequest;
pub use data::{Audience, ChildValue, DataError, DeploymentData, Evaluated, Recipient, Section};
pub use error::{StartError, UpdateError};
pub use groups::ExecutionGroupRequest;
pub use handle::{Executor, ExecutorOptions};
pub use hooks::{HooksFileError, check_hooks_file};
pub use library_tasks::OperationUpdate;
pub use log_filter::LogFilter;
pub use mask::{PropertyMask, PropertyMasks, SecretRecorder, SecretValue};
pub use permissions::{AFFECTS_PRIVATE_DEPLOYMENT, authorize_on_behalf};
pub use preview::PlannedWorkflow;
pub use references::{DefinedNames, InputReference, ResourceLookup};
pub use request_budget::request_budget;
pub use ring::Ring;
pub use rows::{ReplayableSuffix, new_dependencies, new_instances, new_node};
pub use update::{
    ChangedFiles, PlannedComponent, Preview, UpdateDeploymentRequest, UpdatePlan, comparable_effect, preview_creation,
};
pub use workflow_recorder::{RecordError, WorkflowRecorder};
