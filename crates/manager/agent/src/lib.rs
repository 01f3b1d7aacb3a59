//! The agent: what runs operations on a host, and measures it (docs/agents.md).
//!
//! A broker's message only wakes it. It takes the task from any manager, which lets one life of one agent run it, and holds the outcome on
//! disk until a manager has stored it.
//!
//! Must not know: the record, Raft, workflows.

mod cli;
mod daemon;
mod error;
mod log_file;
mod managers;
mod monitoring;
mod record;
mod service_tasks;
mod services;
mod setup;
mod supplies;
mod task;
mod worker;

pub use cli::{AgentCommand, main, run};
pub use error::AgentError;
