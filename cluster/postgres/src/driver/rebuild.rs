//! Decides when a standby replaces its data directory with a copy of the primary. This module does no I/O.
//!
//! The server is stopped first. If it kept acknowledging commits during the copy, the copy would lack the last of them.
//! The other standbys must therefore be able to acknowledge commits on their own.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::DatabaseState;

use super::decide::{DriverView, Step};
use super::epoch_promise::Goal;

/// The delay after the primary could not spare this standby.
const SPARE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after a copy has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The inputs to the decision.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RebuildView {
    /// The result of [`is_turn`].
    pub(crate) is_due: bool,
    /// The result of [`is_spare`]. It is only set together with the view's `source`.
    pub(crate) is_spare: bool,
}

/// Returns whether `me` is the next of the `damaged` nodes to be rebuilt. A damaged primary must hand over first. A
/// node that is down loses its turn.
pub(crate) fn is_turn(
    me: NodeId,
    damaged: &BTreeSet<NodeId>,
    database: &DatabaseState,
    is_alive: impl Fn(NodeId) -> bool,
) -> bool {
    let config = database.replication_config.as_ref();
    let has_intact_primary = config.is_some_and(|config| !damaged.contains(&config.primary));
    let next = damaged.iter().find(|id| is_alive(**id));
    has_intact_primary && database.change.is_none() && next == Some(&me)
}

/// Returns whether commits are acknowledged without `me`, given the standbys that stream from the primary.
pub(crate) fn is_spare(me: NodeId, database: &DatabaseState, is_streaming: impl Fn(NodeId) -> bool) -> bool {
    database.replication_config.as_ref().is_some_and(|config| {
        let others = config
            .quorum_members
            .iter()
            .filter(|id| ![me, config.primary].contains(id));
        others.filter(|id| is_streaming(**id)).count() + 1 >= config.majority()
    })
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Rebuild {
    not_before: Duration,
    /// Whether the server has been stopped for the rebuild.
    has_stopped: bool,
}

impl Rebuild {
    pub(super) fn needs_source(&self, view: &DriverView<'_>) -> bool {
        let is_following = matches!(view.goal, Goal::Standby { upstream: Some(_), .. });
        let is_standby = view.server.is_some_and(|server| server.in_recovery);
        view.rebuild.is_due && is_following && view.now >= self.not_before && (is_standby || self.has_stopped)
    }

    /// Returns the next step of the rebuild, or `None` if the standby should run with the data that it has.
    pub(super) fn step(&mut self, view: &DriverView<'_>) -> Option<Step> {
        let is_wanted = self.needs_source(view);
        self.has_stopped = false;
        if !is_wanted {
            return None;
        }
        if view.source.is_none() || !view.rebuild.is_spare {
            self.not_before = view.now + SPARE_CHECK_INTERVAL;
            return None;
        }
        // The coordinator must see that the server is down before the long copy begins.
        self.has_stopped = view.running;
        Some(if view.running {
            Step::StopForRebuild
        } else {
            Step::Rebuild
        })
    }

    /// Records the end of a copy.
    pub(crate) fn record_attempt(&mut self, now: Duration, has_failed: bool) {
        self.not_before = if has_failed { now + RETRY_INTERVAL } else { now };
    }
}
