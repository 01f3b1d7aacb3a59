//! The reports of failover drills. They are cluster settings, so every node serves them, also while the database is down.

mod html;

use conclave_cluster_state::{ClusterState, Command};
use conclave_consensus::{AdminClient, ConsensusError};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub(super) const SETTING_PREFIX: &str = "drill.";
/// Number of reports that are kept.
const CAPACITY: u64 = 20;

/// The result of a drill. Times are measured by the drill's client, in seconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DrillReport {
    /// Increases by one with each drill.
    pub id: u64,
    pub cluster_id: String,
    pub started_at: Timestamp,
    /// The node on which the drill ran, and whether a command or the schedule started it.
    pub started_by: String,
    pub duration_seconds: f64,
    /// Whether every step ran and every objective was met.
    pub passed: bool,
    /// The reason why the drill stopped early.
    pub error: Option<String>,
    pub objectives: Vec<Objective>,
    pub steps: Vec<StepReport>,
    /// The latency of the probe writes over time.
    pub latency: Vec<LatencySample>,
}

/// A limit, and the worst value of any step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Objective {
    /// `pause_seconds`, `lost_writes`, `healing_seconds`, `repeated_operations` or `lost_files`.
    pub name: String,
    pub limit: f64,
    pub measured: f64,
    pub passed: bool,
}

/// The result of one fault.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StepReport {
    /// The step as written in the plan.
    pub step: String,
    /// The affected node.
    pub node: String,
    pub passed: bool,
    /// The time from the start of the drill to the fault.
    pub start_seconds: f64,
    pub primary_before: String,
    pub primary_after: String,
    /// The longest time in which no node acknowledged a write.
    pub pause_seconds: f64,
    /// The time from the end of the fault until all nodes were healthy.
    pub healing_seconds: f64,
    /// Number of acknowledged writes.
    pub acknowledged: usize,
    /// Number of writes that were rejected or timed out, including those sent to the affected node.
    pub failed: usize,
    /// Number of acknowledged writes that are missing.
    pub lost: usize,
    pub phases: Vec<Phase>,
}

/// A part of a step. Its times count from the fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Phase {
    /// `detection`, `election`, `promotion`, `first_write` or `recovery`.
    pub name: String,
    pub start_seconds: f64,
    pub end_seconds: f64,
}

/// The slowest probe write that was acknowledged in one interval.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LatencySample {
    /// The time from the start of the drill to the interval.
    pub at_seconds: f64,
    /// It is absent if no write was acknowledged.
    pub max_ms: Option<u32>,
}

impl DrillReport {
    /// Returns the retained reports, newest first.
    pub fn all(state: &ClusterState) -> Vec<Self> {
        let mut reports: Vec<Self> = (0..CAPACITY).filter_map(|slot| Self::read_slot(state, slot)).collect();
        reports.sort_by_key(|report| std::cmp::Reverse(report.id));
        reports
    }

    pub(super) fn find(state: &ClusterState, id: u64) -> Option<Self> {
        Self::read_slot(state, id).filter(|report| report.id == id)
    }

    /// Returns the ID of the latest drill and whether it passed.
    pub fn latest_result(state: &ClusterState) -> Option<(u64, bool)> {
        Deserialize::deserialize(state.settings().get(&format!("{SETTING_PREFIX}latest"))?).ok()
    }

    /// Stores this report in place of the oldest one.
    ///
    /// # Errors
    /// The same as [`AdminClient::propose`].
    pub async fn store(&self, admin: &AdminClient) -> Result<(), ConsensusError> {
        let latest = (
            format!("{SETTING_PREFIX}latest"),
            serde_json::json!([self.id, self.passed]),
        );
        for (key, value) in [(slot_key(self.id), serde_json::json!(self)), latest] {
            admin.propose(Command::PutSetting { key, value }).await?;
        }
        Ok(())
    }

    fn read_slot(state: &ClusterState, id: u64) -> Option<Self> {
        Self::deserialize(state.settings().get(&slot_key(id))?).ok()
    }
}

fn slot_key(id: u64) -> String {
    format!("{SETTING_PREFIX}report.{}", id % CAPACITY)
}
