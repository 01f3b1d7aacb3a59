//! Lets the caller keep a graph from removing instances (docs/applications/workflows.md#what-deletes-my-resources).

use std::collections::BTreeSet;

use conclave_types::OperationState;

use super::Engine;
use crate::topology::Topology;

impl Engine {
    /// Returns the instances that tasks which have not started would remove.
    pub fn pending_removals(&self) -> BTreeSet<&str> {
        let tasks = self.tasks.values().map(|entry| &entry.task);
        let pending = tasks.filter(|task| task.state == OperationState::Pending);
        pending.filter_map(|task| task.removed_instance()).collect()
    }

    /// Returns whether the graph removes an instance, or may gain a task that does.
    pub fn may_remove_instances(&self) -> bool {
        self.retries_lifecycles() || self.tasks.values().any(|entry| entry.task.removed_instance().is_some())
    }

    /// Disables lifecycle retries, which uninstall an instance before they install it again.
    pub fn disable_lifecycle_retries(&mut self) {
        self.topology = Topology::default();
    }

    /// Fails the graph. No more tasks start, and the caller must cancel the running operations.
    pub fn abort(&mut self, reason: String, now_ms: i64) {
        if !self.errors.contains(&reason) {
            self.errors.push(reason);
        }
        self.settings.wait_after_fail = 0.0;
        self.first_failure_ms.get_or_insert(now_ms);
    }
}
