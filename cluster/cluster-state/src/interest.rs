//! The parts of the state for which a subscriber can wait.

use crate::ClusterState;

/// The changes that wake a subscriber. Clients cause most commits, and few subscribers use the clients' data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    /// The nodes, the join tokens, the database and the settings.
    Cluster,
    /// The same as `Cluster`, and the version of the files.
    Files,
    /// The same as `Cluster`, and Consul's sessions, lock-delays and catalog.
    Catalog,
    /// Consul's keys, sessions, lock-delays and catalog.
    Consul,
    /// All of these.
    Everything,
}

/// The parts in which two states differ.
#[derive(Debug, Clone, Copy)]
pub struct ChangedParts {
    cluster: bool,
    files: bool,
    keys: bool,
    catalog: bool,
}

impl ChangedParts {
    /// Compares two states. The comparison skips the data that they share.
    pub fn between(old: &ClusterState, new: &ClusterState) -> Self {
        Self {
            cluster: !old.has_same_cluster(new),
            files: old.files().version() != new.files().version(),
            keys: old.consul().kv().index() != new.consul().kv().index(),
            catalog: !old.consul().has_same_catalog(new.consul()),
        }
    }

    pub fn concern(self, interest: Interest) -> bool {
        match interest {
            Interest::Cluster => self.cluster,
            Interest::Files => self.cluster || self.files,
            Interest::Catalog => self.cluster || self.catalog,
            Interest::Consul => self.keys || self.catalog,
            Interest::Everything => self.cluster || self.files || self.keys || self.catalog,
        }
    }
}
