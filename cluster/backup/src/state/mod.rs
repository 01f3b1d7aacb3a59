//! The archive of the cluster state: files, Consul keys, settings and encryption keys.
//!
//! The primary's node samples the state and records, for each change, the WAL positions between which it happened. A
//! restore recovers the database first, and then replays these changes up to the position that the database reached.

mod archiver;
mod backlog;
mod chunks;
mod exact_times;
mod external;
mod kept_backups;
mod keys;
mod outdated;
mod position_source;
mod pruning;
mod record;
mod repair;
mod replay;
mod restore;
mod sampler;
mod selection;
mod writer;

pub(crate) use archiver::{StateArchiver, StateStatus};
pub(crate) use exact_times::ExactTimes;
pub use external::{ArchiveEnd, FilesAtTime, archive_end, files_at};
pub(crate) use kept_backups::KeptBackups;
pub(crate) use keys::newest_keys;
pub use keys::{ArchivedKeys, has_keys, read_keys, read_keys_until};
pub use outdated::count_outdated;
pub(crate) use repair::{AnyTarget, TargetChunks};
pub use repair::{ArchivedChunks, FileVerifier, incomplete_backup, latest_files};
pub use replay::Snapshot;
pub use restore::{ArchivedState, archived_until, fetch_files, state_at};
pub(crate) use sampler::differ;
pub use selection::RestorePoint;
