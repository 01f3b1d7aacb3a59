//! Workflows as programs and task graphs: planned, and advanced step by step.
//!
//! Pure: a [`Program`] names the phases of a workflow and plans a [`Graph`] for each over a deployment's [`Topology`]; [`Engine`] says what to do
//! next and is told what came of it. Time is given in milliseconds, ids come from a source, nothing is stored or run in here. The rules
//! are those of docs/reference/executions.md.
//!
//! Invariants: a task is handed out after everything that it depends on has succeeded or was passed over; an operation is
//! handed out at most once per attempt; what is recorded is all that a resumed engine needs.

mod builtin;
mod engine;
mod graph;
mod lifecycle;
mod order;
pub mod report;
mod stored;
mod topology;

pub use builtin::{Difference, Effect, Link, Next, Phase, PlanError, Program, Scaling, WorkflowCall};
pub use engine::{Change, Engine, Failure, FailureKind, Found, InstanceState, Settings, Step, Verdict};
pub use graph::{
    Finding, Graph, IdSource, Lifecycle, Milestone, OnFailure, OperationTask, Placement, RelationshipSide,
    SubgraphTask, Task, TaskKind,
};
pub use report::Note;
pub use stored::UnreadableTask;
pub use topology::Topology;
