//! Node configuration: a typed structure that is read from one YAML file. Unknown keys are rejected.
//!
//! The settings that the cluster stores take precedence over the file. This crate does not depend on the components
//! that it configures.

mod backup;
mod cluster;
mod file;
mod host;
mod keys;
mod load;
mod monitoring;
mod networks;
mod node;
#[cfg(test)]
mod reference;
mod scope;
mod type_errors;
mod virtual_ip;

pub use backup::{BackupSection, S3Section, SecondTargetSection};
pub use cluster::{ClusterValues, SettingsCopy, file_references, insert_nested, nested_value};
pub use file::{ConfigFile, ValueSource};
pub use host::Host;
pub use keys::{Key, REMOVED_KEYS};
pub use load::{ConfigError, DEFAULT_FILE, from_text, load};
pub use monitoring::{DrillsSection, StatusApiSection, WebhookSection};
pub use node::{
    Accounts, AgentsSection, ConsulSection, DatabaseSection, Election, ExternalDatabaseSection, LogFormat, NodeConfig,
    NodeSection, OPTIONAL_PORTS, Operations, Ports, Retention, StatusContract, TestSuccessor, Testing, TlsSection,
    Uploads, Workflows,
};
pub use scope::Scope;
pub use virtual_ip::VirtualIpSection;
