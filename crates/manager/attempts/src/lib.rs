//! The decisions of the protocol between executors, workers and working directories
//! (docs/development/architecture.md#executions).
//!
//! This crate does no I/O and reads no clock. `store`, `executor`, `worker` and `workdirs` call it, and `simulation`
//! runs the same functions under seeded faults.
//!
//! Invariants:
//! * The processes of a deployment run on one node at a time, and never beside those of an execution that has ended.
//! * An operation is repeated only if its worker was lost.
//! * A result is never recorded without its files.
//! * One process holds an agent's session. A retry adopts the attempt of a silent agent, and never overlaps it.

mod agent_session;
mod agent_task;
mod commit;
mod delivery;
mod lease;
mod ownership;
#[cfg(test)]
mod simulation;

pub use agent_session::{AgentSession, HolderState, HostIdentity, KnownEndpoints, SessionVerdict};
pub use agent_task::{AgentObservation, AgentStep, AgentTask, agent_step};
pub use commit::{CommitVerdict, Position, check_commit, keeps_leftovers, oldest_valid_epoch};
pub use delivery::{Delivery, FileState, OwnerStep, TaskState, delivery, owner_step};
pub use lease::{LeaseTimes, LeaseWatch};
pub use ownership::{Admission, Applicant, Holder, admit, claimant};
