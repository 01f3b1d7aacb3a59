//! The managers' side of host agents: their credentials, installation and removal, and messaging
//! (docs/applications/agents.md).
//!
//! This crate must not depend on workflows, on the assignment of operations, or on HTTP routes.

mod accounts;
mod config;
mod error;
mod lifecycle;
mod manager;
mod plugins;
mod registration;
mod replies;
mod script;
mod ssh;

pub use config::AgentConfig;
pub use error::AgentManagerError;
pub use lifecycle::AgentLifecycleStep;
pub use manager::{AgentManager, AgentManagerOptions};
pub use registration::{TokenAccess, fill_install_tokens};
