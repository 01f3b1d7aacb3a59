//! A node's configuration: one typed tree, read from one YAML file, unknown keys refused.
//!
//! What belongs to the cluster as a whole is not in here but in the replicated state. Knows nothing of the parts that
//! it configures.

mod load;
mod node;
#[cfg(test)]
mod reference;

pub use load::{ConfigError, DEFAULT_FILE, from_text, load};
pub use node::{
    Accounts, AgentsSection, BackupSection, ConsulSection, DatabaseSection, Election, ExternalDatabaseSection,
    NodeConfig, NodeSection, Operations, Ports, Retention, S3Section, StatusContract, Testing, Uploads, Workflows,
};
