//! Keeps the first start of a new node, and the handover to it, from looking like failures.

use conclave_cluster_state::{NodeRecord, Origin};
use conclave_status::{CauseCode, is_startup_symptom};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::changes::{Changes, LeaderView};

/// The time that a new node gets to become a voter, after which its absence is a failure.
const START_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);

/// A node that was admitted, and has not finished its first start.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct OpenJoin {
    pub(super) at: Timestamp,
    pub(super) origin: Origin,
}

impl Changes<'_> {
    /// A join ends when its node is a voter without symptoms, fails as a voter, or does not become one in time.
    pub(super) fn end_joins(&mut self, leader: &LeaderView<'_>) {
        let (state, now) = (self.state, self.now);
        let voters = self.summary.voters.as_deref().unwrap_or_default();
        self.summary.joins.retain(|name, join| {
            let Some(node) = state.nodes().values().find(|node| node.name == *name) else {
                return false;
            };
            if !voters.contains(name) {
                // Copying a large database may take hours.
                return node.alive || now.duration_since(join.at) < START_TIMEOUT;
            }
            let has_symptoms = leader.samples.is_none_or(|(_, causes)| {
                let mut symptoms = causes.iter().filter(|cause| is_startup_symptom(cause.code));
                symptoms.any(|cause| cause.what.split('/').next() == Some(name))
            });
            node.alive && has_symptoms && now.duration_since(join.at) < START_TIMEOUT
        });
    }

    pub(super) fn is_joining(&self, node: &NodeRecord) -> bool {
        self.summary.joins.contains_key(&node.name)
    }

    /// Returns the join from which a cause follows.
    pub(super) fn join_behind_cause(&self, code: CauseCode, subject: &str) -> Option<Origin> {
        let joins = &self.summary.joins;
        let join = match code {
            CauseCode::ReplicationChange if self.failed_nodes().is_empty() => joins.values().max_by_key(|join| join.at),
            _ => joins.get(subject).filter(|_| is_startup_symptom(code)),
        };
        Some(join?.origin.clone())
    }

    /// Returns the join for which a running node hands its roles over.
    pub(super) fn replacement_origin(&self, former: &str) -> Option<Origin> {
        let nodes = self.state.nodes();
        let Some(old) = nodes.values().find(|node| node.name == former) else {
            return self.removal_origin(former);
        };
        let new = nodes.get(&self.state.data_nodes().replacement_of(old.id)?)?;
        let origin = self.join_origin(&new.name);
        old.alive
            .then(|| origin.because(format!("{} replaces {former}", new.name)))
    }
}
