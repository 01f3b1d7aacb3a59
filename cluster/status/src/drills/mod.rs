//! The reports of failover drills. They are cluster settings, so every node serves them, also while the database is
//! down.

mod html;
mod lock;
mod results;
mod running;
mod storage;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use lock::{DrillLock, FaultWindow};
pub use results::{DrillResult, fault_kind};
pub use running::RunningDrill;
pub(crate) use running::explain_drill;
pub use storage::SignedDrillReport;

/// The state of a drill.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DrillOutcome {
    Running,
    Passed,
    Interrupted,
    #[default]
    #[serde(other)]
    Failed,
}

impl DrillOutcome {
    pub fn label(self) -> &'static str {
        match self {
            Self::Running => "Running",
            Self::Passed => "Passed",
            Self::Interrupted => "Interrupted",
            Self::Failed => "Failed",
        }
    }
}

/// The result of a drill. Times are measured by the drill's client, in seconds. A value that was not measured is null.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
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
    #[serde(default)]
    pub outcome: DrillOutcome,
    /// The person or account that ran the drill. It is absent for a scheduled drill.
    pub operator: Option<String>,
    /// The purpose of the drill.
    pub reason: Option<String>,
    /// The node whose key has signed the report.
    pub signed_by: Option<String>,
    /// The version of the program that ran the drill.
    pub version: Option<String>,
    /// The members at the start of the drill.
    #[serde(default)]
    pub nodes: Vec<DrillNode>,
    /// All planned faults, including those that did not run.
    #[serde(default)]
    pub plan: Vec<String>,
    /// The users' address, through which the pauses were measured. Without one, they are measured through all nodes.
    pub via: Option<String>,
    /// Whether the probe writes were authenticated REST requests. Otherwise, they used the nodes' internal port.
    #[serde(default)]
    pub uses_rest: bool,
    /// The trial restore, if one has succeeded.
    pub restore: Option<RestoreReport>,
}

/// A member of the drilled cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DrillNode {
    pub name: String,
    pub address: String,
    /// The version of the manager.
    pub version: Option<String>,
    /// The major version of the node's own PostgreSQL.
    pub postgres_version: Option<u32>,
}

/// The restore of the latest backup into a temporary directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RestoreReport {
    /// The ID of the base backup.
    pub backup: String,
    pub duration_seconds: f64,
    /// The time of the newest restored change.
    pub restored_to: Option<Timestamp>,
    /// The age of that change when the restore began. A disaster at that moment would have lost this much work.
    pub age_seconds: Option<f64>,
    /// The number of files that were read back.
    pub files: usize,
}

impl RestoreReport {
    pub fn describe(&self) -> String {
        let age = match self.age_seconds {
            Some(seconds) => format!("Its newest change was {seconds:.0} s old."),
            None => "The age of its newest change is unknown.".to_owned(),
        };
        format!(
            "Backup {} was restored into a temporary directory in {:.1} s. {age}",
            self.backup, self.duration_seconds
        )
    }
}

/// The writes of one step through the users' address.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UserWrites {
    pub acknowledged: usize,
    pub failed: usize,
}

/// The writes of one step that were rejected or timed out, by their reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FailedWrites {
    /// The writes that were sent to the affected node while it had the fault or was recovering.
    pub at_faulty_node: usize,
    /// The other writes that overlapped a pause. The objective `pause_seconds` limits those pauses.
    pub during_failover: usize,
    /// The writes that should have succeeded.
    pub unexpected: usize,
}

impl FailedWrites {
    fn describe(self, node: &str) -> String {
        let reasons = [
            (self.at_faulty_node, format!("sent to {node}, which had the fault")),
            (self.during_failover, "during the failover".to_owned()),
            (self.unexpected, "that should have succeeded".to_owned()),
        ];
        let present = reasons.into_iter().filter(|(count, _)| *count > 0);
        let texts: Vec<String> = present.map(|(count, reason)| format!("{count} {reason}")).collect();
        texts.join(", ")
    }
}

/// The workflow operations of one step.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OperationCounts {
    /// The number of operations that ran.
    pub total: usize,
    /// The number of operations that are known to have been running on the affected node when the fault began.
    pub hit: usize,
    /// The number of starts of an operation after its first one.
    pub repeated: usize,
    /// The number of files of successful operations that were later missing or incomplete.
    pub lost_files: usize,
}

/// A limit, and the worst value of any step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Objective {
    /// `pause_seconds`, `lost_writes`, `healing_seconds`, `faults_without_effect`, `faults_without_service`,
    /// `unexpected_failures`, `repeated_operations`, `lost_files`, `faults_without_operation` or `failed_restores`.
    pub name: String,
    pub limit: f64,
    pub measured: Option<f64>,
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
    /// The longest time without an acknowledged write: through the users' address, or through any node if the drill
    /// has no such address.
    pub pause_seconds: Option<f64>,
    /// The time from the end of the fault until all nodes were healthy.
    pub healing_seconds: Option<f64>,
    /// Number of acknowledged writes.
    pub acknowledged: Option<usize>,
    /// Number of writes that were rejected or timed out, including those sent to the affected node.
    pub failed: Option<usize>,
    /// Number of acknowledged writes that are missing.
    pub lost: Option<usize>,
    pub phases: Vec<Phase>,
    /// The fault in plain words.
    #[serde(default)]
    pub description: String,
    /// The duration of the fault, which is the planned one until it has ended. A switchover and `kill-database` have
    /// none.
    pub fault_seconds: Option<f64>,
    /// The sum of the longest pause and all other pauses of at least one second.
    pub total_pause_seconds: Option<f64>,
    /// The longest time in which no node acknowledged a write at its own address.
    pub node_pause_seconds: Option<f64>,
    pub user_writes: Option<UserWrites>,
    pub operations: Option<OperationCounts>,
    /// The reasons of the writes in `failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<FailedWrites>,
    /// Whether the fault was seen to disturb the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_effect: Option<bool>,
    /// Whether users' writes were acknowledged again while the fault lasted. It is absent for a single node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub was_served: Option<bool>,
}

impl StepReport {
    /// Explains the failed writes, and what the fault has failed to show, in sentences.
    pub fn findings(&self) -> Vec<String> {
        let mut findings = Vec::new();
        if self.took_effect == Some(false) {
            findings.push(format!("The fault was not seen to take effect on {}.", self.node));
        }
        if self.was_served == Some(false) {
            findings.push("Users' writes did not resume while the fault lasted.".to_owned());
        }
        if let Some(failures) = self.failures.filter(|_| self.failed > Some(0)) {
            findings.push(format!("Failed writes: {}.", failures.describe(&self.node)));
        }
        findings
    }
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
