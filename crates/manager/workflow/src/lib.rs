//! Plans workflows as task graphs and advances them step by step.
//!
//! This crate does no I/O. A [`Program`] names the phases of a workflow and plans a [`Graph`] for each phase from a
//! deployment's [`Topology`]. The [`Engine`] returns what to do next, and the caller reports the results to it. The
//! caller also supplies the time in milliseconds and the IDs, stores the state and runs the operations. The rules are
//! described in docs/applications/workflows.md.
//!
//! Invariants:
//! - A task is dispatched only after each of its dependencies has succeeded or had its failure ignored.
//! - An operation is dispatched at most once per attempt.
//! - The recorded steps contain everything that a resumed engine needs.

mod batch_schedule;
mod batch_size;
mod builtin;
mod composition;
mod engine;
mod graph;
mod graph_size;
mod installed_values;
mod lifecycle;
mod order;
pub mod report;
pub mod rows;
mod stored;
mod topology;

pub use batch_size::{InvalidUpdateBatch, UpdateBatch};
pub use builtin::{
    Action, Change, Consent, Effect, Effects, Forecast, KeptCount, Link, MissingConsent, NextAction, PendingChanges,
    Phase, PlanError, Program, RollbackResult, Scaling, UpdateDiff, WorkflowCall,
};
pub use composition::{ChildWorkflow, Composition};
pub use engine::{
    CheckResult, Engine, Failure, FailureKind, GraphOutcome, InstanceStateChange, Settings, Step, TaskStateChange,
};
pub use graph::{
    CheckResultLocation, Graph, IdSource, Lifecycle, Milestone, OnFailure, OperationTask, Placement, RelationshipSide,
    SubgraphTask, Task, TaskKind,
};
pub use installed_values::{DeploymentVersion, InstalledValues};
pub use report::TaskEvent;
pub use stored::UnreadableTask;
pub use topology::Topology;
