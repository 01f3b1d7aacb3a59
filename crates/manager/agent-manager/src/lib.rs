//! The managers' side of host agents: their credentials, installation and removal, and messaging
//! (docs/applications/agents.md).
//!
//! This crate must not depend on workflows, on the assignment of operations, or on HTTP routes.

mod accounts;
mod config;
mod error;
mod fabric_env;
mod lifecycle;
mod liveness;
mod manager;
mod networks;
mod plugins;
mod registration;
mod replies;
mod roster;
mod script;
mod sessions;
mod ssh;
mod ssh_connector;

pub use conclave_messaging::AgentRoute;
pub use config::AgentConfig;
pub use error::AgentManagerError;
pub use lifecycle::AgentLifecycleStep;
pub use liveness::unreachable_reason;
pub use manager::{AgentManager, AgentManagerOptions};
pub use networks::AgentNetworks;
pub use registration::{TokenAccess, fill_install_tokens, unprefixed_passwords};
pub use roster::AgentRoster;
pub use sessions::authority_fingerprints;
