//! Decides whether a new version of a deployment's directories may commit, and what garbage collection may delete.

use serde::{Deserialize, Serialize};

/// The counters that a commit depends on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Increases with each commit to the directories.
    pub revision: i64,
    /// Increases with each garbage collection. A writer reads it before it stores its first object.
    pub epoch: i64,
}

/// The result of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitVerdict {
    Accepted,
    /// The writer has no lease any more.
    Fenced,
    /// Another commit came first. The writer applies its changes to the new version.
    Outdated,
    /// Garbage collection may have deleted the writer's objects. The writer stores them again.
    Expired,
}

/// Decides on a commit that was prepared at `base`.
pub fn check_commit(is_authorized: bool, base: Position, current: Position) -> CommitVerdict {
    if !is_authorized {
        CommitVerdict::Fenced
    } else if base.epoch < oldest_valid_epoch(current.epoch) {
        CommitVerdict::Expired
    } else if base.revision != current.revision {
        CommitVerdict::Outdated
    } else {
        CommitVerdict::Accepted
    }
}

/// Returns the oldest epoch whose writers may still commit. Garbage collection keeps every object that a writer has
/// stored or reused since then, even if no version refers to it yet.
pub fn oldest_valid_epoch(current: i64) -> i64 {
    current - 1
}

/// Returns whether the uncommitted files of an interrupted operation are still the newest state of the directories.
/// The generation increases whenever another node takes the directories.
pub fn keeps_leftovers(generation_at_start: i64, generation: i64, has_later_commits: bool) -> bool {
    generation_at_start == generation && !has_later_commits
}
