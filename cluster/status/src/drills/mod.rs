//! The reports of failover drills. They are cluster settings, so every node serves them, also while the database is
//! down.

mod html;

use conclave_cluster_state::settings::{LATEST_DRILL, Setting, SettingError, drill_report};
use conclave_cluster_state::{ClusterState, Command};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Number of reports that are kept.
const CAPACITY: u64 = 20;

/// The result of a drill. Times are measured by the drill's client, in seconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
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
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Objective {
    /// `pause_seconds`, `lost_writes`, `healing_seconds`, `repeated_operations` or `lost_files`.
    pub name: String,
    pub limit: f64,
    pub measured: f64,
    pub passed: bool,
}

/// The result of one fault.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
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
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Phase {
    /// `detection`, `election`, `promotion`, `first_write` or `recovery`.
    pub name: String,
    pub start_seconds: f64,
    pub end_seconds: f64,
}

/// The slowest probe write that was acknowledged in one interval.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LatencySample {
    /// The time from the start of the drill to the interval.
    pub at_seconds: f64,
    /// It is absent if no write was acknowledged.
    pub max_ms: Option<u32>,
}

impl DrillReport {
    /// Returns the retained reports, newest first.
    ///
    /// # Errors
    /// Fails if a report cannot be decoded.
    pub fn all(state: &ClusterState) -> Result<Vec<Self>, SettingError> {
        let mut reports = Vec::new();
        for id in 0..CAPACITY {
            reports.extend(state.setting(&slot(id))?);
        }
        reports.sort_by_key(|report| std::cmp::Reverse(report.id));
        Ok(reports)
    }

    /// Returns the report of a drill, if it is still retained.
    ///
    /// # Errors
    /// Fails if the report cannot be decoded.
    pub fn find(state: &ClusterState, id: u64) -> Result<Option<Self>, SettingError> {
        Ok(state.setting(&slot(id))?.filter(|report| report.id == id))
    }

    /// Returns the ID of the latest drill and whether it passed.
    pub fn latest_result(state: &ClusterState) -> Option<(u64, bool)> {
        Some(state.setting_or_default(&LATEST_DRILL)).filter(|(id, _)| *id > 0)
    }

    /// Returns the commands that store this report in place of the oldest one.
    pub fn store_commands(&self) -> [Command; 2] {
        [slot(self.id).put(self), LATEST_DRILL.put(&(self.id, self.passed))]
    }
}

fn slot(id: u64) -> Setting<DrillReport> {
    drill_report().of(id % CAPACITY)
}
