//! Selects the chunks to garbage-collect. This module does no I/O.

use std::collections::HashSet;
use std::time::Duration;

use conclave_cluster_state::files::ContentHash;

/// The usage of a stored chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkUsage {
    /// The time since the chunk was last written or requested.
    pub(crate) idle: Duration,
    /// The number of uploads and readers that hold a lease on the chunk.
    pub(crate) leases: u32,
}

impl ChunkUsage {
    pub(crate) fn is_idle(self, grace: Duration) -> bool {
        self.leases == 0 && self.idle > grace
    }
}

/// Returns the chunks that are not in `live`, have no lease, and have been idle for longer than `grace`.
pub(crate) fn sweepable(
    stored: impl Iterator<Item = (ContentHash, ChunkUsage)>,
    live: &HashSet<ContentHash>,
    grace: Duration,
) -> Vec<ContentHash> {
    let is_garbage = |(hash, usage): &(ContentHash, ChunkUsage)| usage.is_idle(grace) && !live.contains(hash);
    stored.filter(is_garbage).map(|(hash, _)| hash).collect()
}
