//! Commands that change the manifest, and the reasons for rejecting them.

use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::path::FilePath;

/// The ID of a set of steps that is staged through several log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StagedSetId(pub uuid::Uuid);

/// The precondition on a path that a step requires (compare-and-set).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    /// No precondition.
    #[default]
    Anything,
    /// The path must not exist.
    Nothing,
    /// The path must be at this version.
    Version(u64),
    /// The path must have no children. This keeps the removal of a directory from deleting what another node has just
    /// created in it.
    Childless,
}

/// One step of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Replaces everything at and below `root` with `entries`, which must all be at or below `root` and include the
    /// root itself.
    ReplaceTree {
        /// The directory (or file) that is replaced.
        root: FilePath,
        /// The new contents.
        entries: Vec<(FilePath, Entry)>,
        /// The precondition on `root`.
        #[serde(default)]
        expected: Expected,
    },
    /// Adds entries to a tree that an earlier step of the same change replaced. It is used when a tree does not fit in
    /// one log entry.
    ExtendTree {
        /// The same root as in the earlier step.
        root: FilePath,
        /// The additional entries.
        entries: Vec<(FilePath, Entry)>,
    },
    /// Creates or replaces the entry at a path. Missing parent directories are created.
    Put {
        path: FilePath,
        entry: Entry,
        /// The precondition on `path`.
        #[serde(default)]
        expected: Expected,
    },
    /// Removes a path and everything below it. A missing path is not an error.
    Remove {
        root: FilePath,
        /// The precondition on `root`.
        #[serde(default)]
        expected: Expected,
    },
    /// Renames a file or a tree, replacing anything at the destination.
    Rename {
        from: FilePath,
        /// The destination, which must not be below `from`.
        to: FilePath,
        /// The precondition on `from`.
        #[serde(default)]
        expected: Expected,
    },
}

/// A change to the manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilesCommand {
    /// Applies steps atomically.
    Change {
        /// A staged set whose steps are applied first.
        #[serde(default)]
        set: Option<StagedSetId>,
        /// The steps, in the order in which they are applied.
        steps: Vec<Step>,
        /// The time of the change, by the clock of the node that proposes it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unix_ms: Option<i64>,
    },
    /// Stages steps for a later [`FilesCommand::Change`], so that a change of any size fits in log entries of bounded
    /// size. An unused set expires after [`STAGED_SET_TTL_ENTRIES`] log entries.
    Stage {
        /// The set that these steps belong to.
        set: StagedSetId,
        /// The number of parts staged before this one. It detects duplicate and lost parts.
        part: u32,
        /// The steps to append to the set.
        steps: Vec<Step>,
    },
    /// Starts the retention period of the previous versions that have no date yet.
    DateVersions { unix_time: i64 },
    /// Gives up the contents of previous versions, each identified by its path and the version that replaced it.
    ReleaseVersions { versions: Vec<(FilePath, u64)> },
}

/// Number of log entries after which an unused staged set expires.
pub(super) const STAGED_SET_TTL_ENTRIES: u64 = 20_000;
/// Maximum number of sets that can be staged concurrently.
pub(super) const MAX_STAGED_SETS: usize = 64;

/// The reason why a manifest change was rejected. The manifest is then unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FilesRejection {
    /// A step's precondition failed.
    #[error("{path} is not at the expected version: {found}; check it and try again")]
    Unexpected {
        path: FilePath,
        /// The actual state of the path.
        found: ActualPathState,
    },
    /// The source of a rename, or the tree to extend, does not exist.
    #[error("{0} does not exist")]
    Missing(FilePath),
    /// An ancestor of the path is not a directory.
    #[error("{path} cannot be created in {parent}, which is not a directory")]
    NoDirectory {
        /// The path that could not be created.
        path: FilePath,
        /// The ancestor that is not a directory.
        parent: FilePath,
    },
    /// An entry of a tree is outside the tree's root.
    #[error("{path} is not within {root}")]
    Outside { path: FilePath, root: FilePath },
    /// The symbolic link points outside the resource tree.
    #[error("the symbolic link {0} points out of the resource tree; links must be relative and stay inside")]
    LinkEscapes(FilePath),
    /// A directory cannot be moved into itself.
    #[error("cannot rename {from} to {to}: the destination is inside the source, or the resulting paths are too long")]
    IntoItself { from: FilePath, to: FilePath },
    /// The mode has special permission bits.
    #[error("{0} has mode bits other than the nine permission bits")]
    Mode(FilePath),
    /// The set was never staged, has already been used, or has expired.
    #[error("the staged set of files is unknown: it expired, or parts of it were lost; try again")]
    UnknownSet,
    /// Too many sets are staged concurrently.
    #[error("{MAX_STAGED_SETS} large sets of files are already being uploaded; try again later")]
    TooManySets,
}

/// The actual state of a path whose precondition failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ActualPathState {
    /// The path does not exist.
    #[error("it does not exist")]
    Nothing,
    /// The path is at this version.
    #[error("its current version is {0}")]
    Version(u64),
    /// The path has children.
    #[error("it is not empty")]
    Children,
}
