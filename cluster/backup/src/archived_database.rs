//! The kind of the cluster's database, which decides the node that archives.

use conclave_consensus::Consensus;
use conclave_postgres::Database;
use conclave_runtime::job::Condition;

/// The database of the cluster that is archived.
#[derive(Clone)]
pub enum ArchivedDatabase {
    /// The primary's node archives the WAL and the cluster state.
    Managed(Box<Database>),
    /// The Raft leader takes the place of the primary's node, and archives only the cluster state.
    External(Box<Consensus>),
}

impl ArchivedDatabase {
    /// Returns the replication epoch or the Raft term in which this node archives, if it does.
    pub fn serving_epoch(&self) -> Option<u64> {
        match self {
            Self::Managed(database) => database.serving_epoch(),
            Self::External(consensus) => {
                let leadership = consensus.leadership().borrow().clone();
                leadership.is_leader.then_some(leadership.term)
            }
        }
    }

    /// Returns a condition that holds while this node archives.
    pub(crate) fn primary_condition(&self) -> Condition {
        match self {
            Self::Managed(database) => database.primary_condition(),
            Self::External(consensus) => consensus.leader_condition(),
        }
    }

    pub(crate) fn managed(&self) -> Option<&Database> {
        match self {
            Self::Managed(database) => Some(database),
            Self::External(_) => None,
        }
    }

    pub(crate) fn is_external(&self) -> bool {
        matches!(self, Self::External(_))
    }
}
