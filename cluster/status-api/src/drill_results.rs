//! Caches the last result of each kind of drill, because the reports from which they follow can have several megabytes.

use std::sync::Arc;

use conclave_cluster_state::ClusterState;
use conclave_runtime::clock;
use conclave_status::{DrillReport, DrillResult};
use parking_lot::Mutex;

#[derive(Default)]
struct CachedResults {
    /// The ID and the result of the latest drill that had ended.
    latest_drill: Option<(u64, bool)>,
    results: Vec<DrillResult>,
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct DrillResultCache(Arc<Mutex<CachedResults>>);

impl DrillResultCache {
    /// Reads the reports again only after a drill has ended.
    pub(crate) fn get(&self, state: &ClusterState) -> Vec<DrillResult> {
        let now = clock::now();
        let latest_drill = DrillReport::latest_result(state, now);
        let mut cached = self.0.lock();
        if cached.latest_drill != latest_drill {
            cached.latest_drill = latest_drill;
            match DrillReport::newest(state, usize::MAX, now) {
                Ok(reports) => cached.results = DrillResult::latest_of(&reports),
                Err(error) => tracing::warn!(%error, "failed to read the drill reports; keeping the earlier results"),
            }
        }
        cached.results.clone()
    }
}
