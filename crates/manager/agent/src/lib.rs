//! The host agent, which runs operations on a host and collects the host's metrics (docs/applications/agents.md).
//!
//! A broker message only announces a task. The agent then claims the task from any manager, which grants it to exactly
//! one incarnation of one agent. The agent keeps the outcome on disk until a manager has stored it.
//!
//! This crate must not depend on the database, Raft or workflows.

mod cli;
mod daemon;
mod daemon_config;
mod error;
mod heartbeat;
mod log_file;
mod monitoring;
mod needrestart;
mod package_source;
mod service_tasks;
mod services;
mod setup;
mod task;
mod worker;

pub use cli::{AgentCommand, main, run};
pub use error::AgentError;
