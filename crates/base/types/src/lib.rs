//! Domain types that several crates share: IDs, states and event records.
//!
//! Values are parsed at the system boundary, so that internal code does not pass unvalidated strings. This crate
//! depends on no other part of Conclave.

mod event;
mod execution;
mod ids;
mod operation;
mod plugin;

pub use event::{EventKind, EventRecord};
pub use execution::{ExecutionStatus, UnknownExecutionStatus};
pub use ids::{ExecutionId, GraphId, OperationId};
pub use operation::{OperationState, UnknownOperationState};
pub use plugin::{Package, Wagon};
