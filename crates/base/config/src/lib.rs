//! Node configuration: a typed structure that is read from one YAML file. Unknown keys are rejected.
//!
//! Cluster-wide settings are stored in the replicated state, not here. This crate does not depend on the components
//! that it configures.

mod backup;
mod host;
mod load;
mod monitoring;
mod networks;
mod node;
#[cfg(test)]
mod reference;
mod shared;
mod type_errors;

pub use backup::{BackupSection, S3Section};
pub use host::Host;
pub use load::{ConfigError, DEFAULT_FILE, from_text, load};
pub use monitoring::{DrillsSection, StatusApiSection, WebhookSection};
pub use node::{
    Accounts, AgentsSection, ConsulSection, DatabaseSection, Election, ExternalDatabaseSection, LogFormat, NodeConfig,
    NodeSection, OPTIONAL_PORTS, Operations, Ports, Retention, StatusContract, TestSuccessor, Testing, TlsSection,
    Uploads, Workflows,
};
