//! Runs operations outside the manager, and delivers their output and results to any manager
//! (docs/applications/workflows.md#the-management-worker).
//!
//! Host agents and the management worker share the task routes ([`TaskRequests`]) and the services that operations
//! use ([`TaskServices`]). The rest of this crate is the management worker: [`process`] is the worker itself, and
//! [`ManagementWorker`] is the handle that the manager on the same node uses. They communicate over a Unix socket.
//!
//! Invariants:
//! * The worker keeps an operation's result and log lines until a manager has stored them.
//! * A result is not delivered while the operation's directories have changes that are not replicated.
//! * An operation whose lease is not renewed is suspended before another node may repeat it.
//!
//! This crate does not depend on the database, Raft or workflows.

mod client;
mod directory;
mod pause;
pub mod process;
mod protocol;
mod services;
mod task_requests;

pub use client::{LocalServices, ManagementWorker, TaskLost, WorkerOptions, WorkerTask};
pub use conclave_net::{ManagerClient, ManagerError, ManagerRequest};
pub use directory::{discard_results, worker_processes};
pub use pause::while_paused;
pub use protocol::{DirectoryUse, TaskInfo};
pub use services::{TaskChannel, TaskServices};
pub use task_requests::TaskRequests;
