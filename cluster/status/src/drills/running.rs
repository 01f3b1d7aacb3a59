//! Shows a running drill in the status, so that no operator repairs its fault. This module does no I/O.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::DrillLock;
use crate::{Cause, CauseCode, ClusterStatus};

/// The drill that is running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RunningDrill {
    /// The ID of its report.
    pub id: Option<u64>,
    /// The node that has the drill's fault, or is recovering from it.
    pub node: Option<String>,
}

impl RunningDrill {
    /// Returns the drill that holds the lock.
    pub fn of(lock: &DrillLock, now: Timestamp) -> Option<Self> {
        lock.is_held_at(now).then(|| Self {
            id: lock.drill,
            node: lock.current_fault(now).map(|fault| fault.node.clone()),
        })
    }

    /// Describes the drill in one line.
    pub fn describe(&self) -> String {
        let drill = self.id.map_or_else(|| "a drill".to_owned(), |id| format!("drill {id}"));
        match &self.node {
            Some(node) => format!("{drill} is running, and disturbs {node} deliberately"),
            None => format!("{drill} is running"),
        }
    }
}

/// Replaces the remedy of each cause that can follow from the drill's fault.
pub(crate) fn explain_drill(status: &mut ClusterStatus) {
    let Some(node) = status.drill.as_ref().and_then(|drill| drill.node.clone()) else {
        return;
    };
    let remedy = format!(
        "Wait: a drill is disturbing {node}. Its fault ends automatically, and within seconds if you interrupt the \
         drill or another node fails."
    );
    // The disturbed node cannot tell its own fault from those of the others.
    let is_disturbed = status.answered_by == node;
    let may_follow = |cause: &&mut Cause| {
        let concerns_quorum = matches!(
            cause.code,
            CauseCode::NoQuorum | CauseCode::NoLeader | CauseCode::NoRedundancy
        );
        is_disturbed || concerns_quorum || cause.subject() == node
    };
    let node_causes = status.nodes.iter_mut().flat_map(|node| &mut node.causes);
    for cause in status.causes.iter_mut().chain(node_causes).filter(may_follow) {
        remedy.clone_into(&mut cause.remedy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::{assessed, stop};

    fn remedies(disturbed: &str, stopped: &[u64]) -> String {
        let status = assessed(3, |status, _| {
            stopped.iter().for_each(|id| stop(status, *id));
            status.minority = stopped.len() > 1;
            status.drill = Some(RunningDrill {
                id: Some(1),
                node: Some(disturbed.into()),
            });
        });
        status.causes.iter().map(|cause| cause.remedy.as_str()).collect()
    }

    #[test]
    fn no_removal_or_recovery_is_suggested_for_the_fault_of_a_drill() {
        for text in [remedies("node3", &[3]), remedies("node1", &[2, 3])] {
            assert!(text.contains("a drill is disturbing"), "{text}");
            assert!(!text.contains("conclave"), "{text}");
        }
    }

    #[test]
    fn a_real_failure_during_a_drill_keeps_its_remedy() {
        assert!(remedies("node3", &[2]).contains("--replace node2"));
    }
}
