//! The manifest of the resource files: the paths that exist, their contents and their previous versions.
//!
//! This module does no I/O. The manifest's version is the index of the Raft log entry that last changed it, so every
//! node uses the same number for the same state and no clock is involved.

mod change_times;
mod command;
mod entry;
mod eviction;
mod manifest;
mod path;
mod rewind;
#[cfg(test)]
mod tests;

pub use change_times::ChangeTimes;
pub use command::{ActualPathState, Expected, FilesCommand, FilesRejection, StagedSetId, Step};
pub use entry::{ContentHash, Entry, FileEntry, Layout, LinkTarget, Modified};
pub use manifest::{LiveEntry, MAX_PREVIOUS_VERSIONS, Manifest, Origin, PreviousVersion, Retention};
pub use path::{FilePath, InvalidPath, MAX_COMPONENT_BYTES, MAX_PATH_BYTES, RESERVED_PREFIX};
pub use rewind::Rewind;
