//! The interface to the place that holds the current version of one tree.

use conclave_attempts::{CommitVerdict, Position};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{ObjectStore, Result, Tree};

/// The current version of a tree.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Head {
    pub tree: Tree,
    pub position: Position,
    /// Increases whenever another node takes the directories.
    pub generation: i64,
    /// The last accepted [`Proposal::id`] of the node that reads this value.
    pub last_commit: Option<Uuid>,
}

/// The occasion of a commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// An operation is still running. Garbage collection removes the version once it has been replaced.
    Checkpoint,
    /// A change is complete.
    Final,
    /// An operation has ended with this result, which commits in the same transaction.
    Result(String),
}

/// A new version, whose objects are already stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Proposal {
    /// Identifies the commit of a checkout.
    pub id: Option<Uuid>,
    pub base: Position,
    pub tree: Tree,
    pub purpose: Purpose,
}

/// One writer's access to a tree.
pub trait Repository: ObjectStore {
    /// Returns the current version.
    fn head(&self) -> Result<Head>;

    /// Makes every proposal that is still in transit outdated, and returns the current version.
    fn settle(&self) -> Result<Head>;

    /// Replaces the current version. After an error, the outcome is unknown.
    fn commit(&self, proposal: Proposal) -> Result<CommitVerdict>;
}
