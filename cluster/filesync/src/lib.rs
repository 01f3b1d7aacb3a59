//! Replicates the resource files to every node.
//!
//! The manifest in Raft ([`conclave_cluster_state::files`]) lists the paths that exist and identifies their contents by
//! hash. Contents are split into chunks, which every node stores and which nodes exchange on port 22000. A write is
//! acknowledged once its chunks are on a majority of the nodes and its manifest change is committed. Each node then
//! fetches its missing chunks and reconciles its resource directory (the *tree*) with the manifest. It also replicates
//! the changes that users make in the editable directories of the tree.
//!
//! The decision logic is in [`core`] and uses no disk, network or clock. This crate does not interpret the files.
//!
//! Invariants:
//! - A file is visible either completely or not at all.
//! - Every byte that is read has been verified.
//! - The tree and the chunk store can be rebuilt from the manifest and the other nodes, including after a crash.
//! - A node never deletes an untracked file.

mod chunk;
mod chunk_cache;
mod copies;
mod core;
mod directory_restore;
mod error;
mod export;
mod handle;
mod ingest;
mod maintenance;
mod namespace;
mod operator;
mod publish;
mod reader;
mod receive;
mod reconciler;
mod references;
mod scrub_schedule;
mod space;
mod status;
mod store;
mod transfer;
mod tree;
mod watch;

pub use chunk::zero_chunk;
pub use conclave_cluster_state::files::{ContentHash, Entry, Expected, FileEntry, FilePath, Modified, PreviousVersion};
pub use copies::{CheckMode, ChunkSource, CopyCheck, FileIntegrity, IntactCopies, TreeCheck, summarize_files};
pub use directory_restore::{DirectoryRestore, RestorePoint};
pub use error::{FileSyncError, parse_path, run_blocking};
pub use export::{StoppedChunkStore, chunk_hash, listed_chunks, split_content};
pub use handle::{FileSync, FileSyncOptions, Listing, SavedTree};
pub use maintenance::PACKS_DIR;
pub use namespace::{Namespace, NewFile};
pub use operator::{EntryInfo, FilesClient};
pub use reader::{ExternalChunks, FileReader};
pub use receive::{ReceiveError, UploadLimits};
pub use space::{
    DeploymentSpace, FileInventory, KeptData, RetainedVersion, SpaceAction, SpaceBudget, SpaceReport, TenantSpace,
    Transfer,
};
pub use status::{FilesDetails, ScrubReport};
pub use store::disk_space::check_directory_space;
pub use tree::{SYNC_EACH_MAX, is_not_found, open_beneath, times};
