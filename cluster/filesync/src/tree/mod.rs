//! The resource tree on this node's disk.

mod apply;
mod disk;
mod open;
mod root;
mod scanning;
mod unsynced;

pub(crate) use apply::{Applier, JobOutcome};
pub(crate) use disk::{Disk, EntryKind, Stamp, children, stamp_at};
pub use disk::{is_not_found, open_beneath, times};
pub(crate) use open::{OpenedTree, TreeStatePaths, create_editable_dirs, open};
pub(crate) use root::{Root, restrict_to_owner};
pub(crate) use scanning::{Scan, has_content, scan};

/// Maximum number of files that are synced individually. For more files, one sync of the file system is cheaper.
pub const SYNC_EACH_MAX: usize = 16;
/// The top-level directories that users may edit directly. Edits there are replicated to every node; edits elsewhere
/// are reverted.
pub(crate) const EDITABLE_DIRS: [&[u8]; 2] = [b"tenant-resources", b"global-resources"];

/// Returns whether users may edit the path directly.
pub(crate) fn is_editable(path: &conclave_cluster_state::files::FilePath) -> bool {
    EDITABLE_DIRS.contains(&path.first_component())
}
