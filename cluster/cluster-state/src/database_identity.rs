//! The records that tie the manager's database to this cluster
//! (docs/operations/recovery.md#the-database-was-restored-or-replaced).

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A point in the history of the database. The database commits a token before the cluster state records it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseToken {
    /// The ID of the last acceptance, or nil if there was none.
    pub lineage: Uuid,
    /// The number of renewals.
    pub counter: i64,
}

/// An operator's decision to use a database that cannot prove that it is current. The leader carries it out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseAcceptance {
    /// A random ID, which becomes the database's lineage.
    pub id: Uuid,
    /// The fingerprint of the database that the operator has seen. `None` stands for the managed database that a
    /// restore or a recovery has left on the only node.
    pub fingerprint: Option<String>,
}
