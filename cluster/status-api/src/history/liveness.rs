//! The events of nodes that stop, fail and return.

use conclave_cluster_state::{NodeRecord, Origin, PlannedStop, Trigger};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::EventKind;
use super::changes::Changes;

/// A node can commit its return before the leader has declared it alive.
const DECLARATION_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// A planned stop whose start was recorded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct RecordedStop {
    at: Timestamp,
    /// Whether the history still lacks the node's return.
    is_open: bool,
    origin: Origin,
}

impl Changes<'_> {
    pub(super) fn record_liveness(&mut self) {
        let state = self.state;
        for node in state.nodes().values() {
            let stop = state.planned_stop(&node.name).filter(PlannedStop::stops_manager);
            if let Some(stop) = &stop {
                self.record_stop(node, stop);
            }
            match self.summary.stops.get(&node.name).filter(|stop| stop.is_open).cloned() {
                Some(open) => self.record_end_of_stop(node, open, stop.as_ref()),
                None => self.record_failure_or_return(node),
            }
        }
    }

    fn record_stop(&mut self, node: &NodeRecord, stop: &PlannedStop) {
        let name = &node.name;
        if self.summary.stops.get(name).is_some_and(|known| known.at == stop.at) {
            return;
        }
        let text = format!("{name} was stopped");
        self.add(EventKind::NodeStopped, name, text, stop.origin.clone()).at = stop.at;
        let recorded = RecordedStop {
            at: stop.at,
            is_open: true,
            origin: stop.origin.clone(),
        };
        self.summary.stops.insert(name.clone(), recorded);
    }

    fn record_end_of_stop(&mut self, node: &NodeRecord, mut open: RecordedStop, stop: Option<&PlannedStop>) {
        let name = &node.name;
        let returned_at = stop.and_then(|stop| stop.returned_at);
        let has_just_returned = returned_at.is_some_and(|at| self.now.duration_since(at) < DECLARATION_DELAY);
        if stop.is_some_and(|stop| stop.is_in_effect(self.now)) || (has_just_returned && !node.alive) {
            return;
        }
        if node.alive {
            let text = format!("{name} is up again");
            self.add(EventKind::NodeUp, name, text, open.origin.clone());
        } else {
            let reason = match returned_at {
                Some(_) => "it failed just after its start",
                None => "it has not returned from its restart",
            };
            let origin = Origin::new(Trigger::Failure).because(reason);
            self.add(EventKind::NodeDown, name, format!("{name} is down"), origin);
        }
        open.is_open = false;
        self.summary.stops.insert(name.clone(), open);
        self.summary.nodes.insert(name.clone(), node.alive);
    }

    fn record_failure_or_return(&mut self, node: &NodeRecord) {
        let name = &node.name;
        if self.is_joining(node) {
            return;
        }
        if self.summary.nodes.insert(name.clone(), node.alive) == Some(node.alive) {
            return;
        }
        let drill = self.work.drill_against_manager(name);
        if node.alive {
            let origin = drill.unwrap_or(Origin::new(Trigger::HealthCheck));
            self.add(EventKind::NodeUp, name, format!("{name} is up again"), origin);
        } else {
            let failure = Origin::new(Trigger::Failure).because("it does not respond to the leader");
            self.add(
                EventKind::NodeDown,
                name,
                format!("{name} is down"),
                drill.unwrap_or(failure),
            );
        }
    }
}
