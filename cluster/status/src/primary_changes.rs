//! The reasons for the recent changes of the primary. They are cluster settings, so they are available without the
//! database.

use conclave_cluster_state::settings::{Setting, SettingError, failover_trigger, primary_change};
use conclave_cluster_state::{ClusterState, Command, Origin};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The number of timelines whose changes are kept.
const CAPACITY: u32 = 200;

/// The observation because of which the leader began a failover. Later releases may add triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FailoverTrigger {
    ManagerStopped,
    NodeUnresponsive,
    NodeRemoved,
    PostgresStopped,
    PrimaryHung,
    PrimaryWentBack,
    ReplicationStalled,
    ChangeTimedOut,
    #[serde(other)]
    Other,
}

impl FailoverTrigger {
    /// Describes what happened to the former primary.
    pub fn describe(self, node: &str) -> String {
        match self {
            Self::ManagerStopped => format!("The manager on {node} was not running"),
            Self::NodeUnresponsive => format!("{node} stopped responding"),
            Self::NodeRemoved => format!("{node} was removed from the cluster"),
            Self::PostgresStopped => format!("PostgreSQL on {node} stopped or restarted"),
            Self::PrimaryHung => format!("The disk or PostgreSQL on {node} made no progress"),
            Self::PrimaryWentBack => format!("The database on {node} went back in time"),
            Self::ReplicationStalled => format!("The standbys received no WAL from {node}"),
            Self::ChangeTimedOut => "A planned change could not finish".into(),
            Self::Other => "The trigger is unknown".into(),
        }
    }

    /// Returns why the primary of `timeline` was replaced, if a failover replaced it.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub fn of_timeline(state: &ClusterState, timeline: u32) -> Result<Option<Self>, SettingError> {
        let stored = state.setting(&trigger_slot(timeline))?;
        Ok(stored.and_then(|(replaced, trigger)| (replaced == timeline).then_some(trigger)))
    }

    /// Returns the command that records why the primary of `timeline` was replaced.
    pub fn store_command(self, timeline: u32) -> Command {
        trigger_slot(timeline).put(&(timeline, self))
    }
}

fn trigger_slot(timeline: u32) -> Setting<(u32, FailoverTrigger)> {
    failover_trigger().of(timeline % CAPACITY)
}

/// A failover or a switchover.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PrimaryChangeRecord {
    /// The time at which the change began.
    pub at: Timestamp,
    /// The replication epoch of the new primary.
    pub epoch: u64,
    /// The node that had the primary before.
    pub former: String,
    pub former_timeline: u32,
    /// The node that became the primary.
    pub node: String,
    /// Whether the change was a switchover or followed a clean stop. A switchover that a failure interrupts is not.
    pub is_planned: bool,
    /// It is absent for a planned change, and if the leader failed before it could record the trigger.
    pub trigger: Option<FailoverTrigger>,
    /// The ID of the drill that caused the change.
    pub drill: Option<u64>,
    /// The request, the drill or the failure behind the change.
    #[serde(default)]
    pub origin: Option<Origin>,
}

impl PrimaryChangeRecord {
    /// Returns the command with which the new primary records the change. The leader records the trigger separately.
    pub fn store_command(&self) -> Command {
        primary_change().of(self.former_timeline % CAPACITY).put(self)
    }

    /// Returns the retained changes with their triggers, newest first.
    ///
    /// # Errors
    /// Fails if a record cannot be decoded.
    pub fn all(state: &ClusterState) -> Result<Vec<Self>, SettingError> {
        let mut changes = Vec::new();
        for slot in 0..CAPACITY {
            changes.extend(state.setting(&primary_change::<Self>().of(slot))?);
        }
        for change in changes.iter_mut().filter(|change| !change.is_planned) {
            change.trigger = FailoverTrigger::of_timeline(state, change.former_timeline)?;
        }
        changes.sort_by_key(|change| std::cmp::Reverse(change.epoch));
        Ok(changes)
    }
}
