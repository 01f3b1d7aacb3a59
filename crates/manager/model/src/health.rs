//! The health of deployments, which is separate from the result of their last execution.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{BlueprintId, DeploymentId, Execution, ExecutionId, Label, List, SiteName, TenantName, Time, error_cause};

string_enum! {
    /// From most to least urgent.
    #[derive(Copy)]
    HealthStatus {
        Failed = "failed",
        Retrying = "retrying",
        Drifted = "drifted",
        InProgress = "in_progress",
        Queued = "queued",
        Stopped = "stopped",
        Healthy = "healthy",
        NotInstalled = "not_installed",
    }
}

impl HealthStatus {
    pub const ALL: [Self; 8] = [
        Self::Failed,
        Self::Retrying,
        Self::Drifted,
        Self::InProgress,
        Self::Queued,
        Self::Stopped,
        Self::Healthy,
        Self::NotInstalled,
    ];

    pub fn needs_attention(self) -> bool {
        self <= Self::Drifted
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentHealth {
    pub status: HealthStatus,
    /// One line that explains the status. It is empty if there is nothing to explain.
    pub reason: String,
    /// The execution that the reason refers to.
    pub execution_id: Option<ExecutionId>,
    /// Whether resuming that execution continues the work that failed.
    pub can_resume: bool,
    #[serde(flatten)]
    pub deployment: DeploymentSummary,
}

/// What the health of a deployment is derived from.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentSummary {
    pub id: DeploymentId,
    pub tenant_name: TenantName,
    pub display_name: String,
    pub blueprint_id: BlueprintId,
    pub site_name: Option<SiteName>,
    pub labels: Vec<Label>,
    pub created_at: Time,
    pub instances: InstanceCounts,
    /// The newest execution that is running, or else queued, or else has ended. Dry runs do not count.
    pub execution: Option<Execution>,
    /// The newest execution that has ended and ran an operation that changes instances.
    pub last_change: Option<Execution>,
    /// The deployments of its components.
    pub components: Vec<DeploymentId>,
    /// The hosts that should run, but whose agents do not respond.
    #[serde(default)]
    pub nonresponsive_hosts: Vec<String>,
    /// The name and the reason of a policy that is held, if there is one.
    pub policy_hold: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct InstanceCounts {
    pub total: usize,
    pub started: usize,
    /// Instances that are uninitialized or deleted.
    pub absent: usize,
    /// Instances in the state `started` that a workflow has stopped since.
    pub stopped: usize,
    /// Instances in the state `started` whose last `start` or `stop` operation failed.
    pub interrupted: usize,
    /// Started instances whose last status check failed, and that are neither stopped nor interrupted.
    pub unavailable: usize,
    /// Started instances whose last drift check found a difference or failed.
    pub drifted: usize,
    /// Started instances whose last status check or drift check could not run or timed out.
    #[serde(default)]
    pub unknown: usize,
    /// Instances that the rollback of a failed update has not restored.
    #[serde(default)]
    pub not_rolled_back: usize,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HealthFilters {
    pub status: Vec<HealthStatus>,
    /// `KEY` or `KEY=VALUE`. A deployment must have all given labels.
    pub label: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HealthReport {
    #[serde(flatten)]
    pub page: List<DeploymentHealth>,
    /// The number of deployments with each status, before the filter `status` applies.
    pub counts: BTreeMap<HealthStatus, usize>,
}

/// The operation that an execution is retrying.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Retry {
    pub node_instance_id: Option<String>,
    pub operation: String,
    /// The number of the next or the running attempt.
    pub attempt: i64,
    /// Absent if the operation does not set a limit.
    pub max_attempts: Option<i64>,
    pub next_attempt_at: Option<Time>,
    /// The error of the previous attempt.
    pub error: Option<String>,
}

impl Retry {
    /// Returns the operation and its error in one line.
    pub fn summary(&self) -> String {
        let instance = self.node_instance_id.as_deref().unwrap_or_default();
        describe(instance, &self.operation, self.error.as_deref().unwrap_or_default())
    }
}

/// Returns the line of an execution's error that explains it, with the instance and the operation.
pub fn summarize_error(error: &str) -> String {
    let (message, _) = error.split_once("\nTraceback of ").unwrap_or((error, ""));
    let (message, _) = message
        .split_once("\nThe update was rolled back")
        .unwrap_or((message, ""));
    let several = message.split_once(" operation errors:\n");
    let (count, message) = several
        .and_then(|(count, rest)| Some((count.parse().ok()?, rest)))
        .unwrap_or((1_usize, message));
    // An update quotes the failed task below its own message.
    let quoted = || split_task(message.split_once("\nTask failed: ")?.1);
    let Some((instance, operation, rest)) = split_task(message).or_else(quoted) else {
        // A line that ends with a colon introduces a list, such as that of the dependents.
        let introduces_list = message.lines().next().is_some_and(|line| line.ends_with(':'));
        let lines = Vec::from_iter(message.lines().take(1 + usize::from(introduces_list)));
        return crate::without_escape_codes(&lines.join(" "));
    };
    // The other failures follow, each starting with its own task.
    let mut lines = rest.lines();
    let own: Vec<_> = lines
        .next()
        .into_iter()
        .chain(lines.take_while(|line| count == 1 || split_task(line).is_none()))
        .collect();
    let summary = describe(instance, operation, &own.join("\n"));
    if count > 1 {
        format!("{summary} (and {} more)", count - 1)
    } else {
        summary
    }
}

impl crate::Event {
    /// Returns the line that explains a failure, if this event reports one.
    pub fn failure_summary(&self) -> Option<String> {
        match self.event_type.as_deref()? {
            "task_failed" => {
                let (_, error) = self.message.split_once("' -> ")?;
                let (error, retry) = error.rfind(" [retry ").map_or((error, ""), |at| error.split_at(at));
                Some(describe("", self.operation.as_deref()?, error) + retry)
            }
            "workflow_failed" => {
                let (subject, error) = self.message.split_once(" failed: ")?;
                Some(format!("{subject} failed: {}", summarize_error(error)))
            }
            _ => None,
        }
    }
}

/// Splits `FUNCTION (INSTANCE:OPERATION): MESSAGE`.
fn split_task(text: &str) -> Option<(&str, &str, &str)> {
    let (function, rest) = text.trim_start_matches("Task failed: ").split_once(" (")?;
    let (place, message) = rest.split_once("): ")?;
    let (instance, operation) = place.split_once(':')?;
    (!function.contains(char::is_whitespace) && !place.contains(char::is_whitespace))
        .then_some((instance, operation, message))
}

fn describe(instance: &str, operation: &str, message: &str) -> String {
    let operation = operation.rsplit('.').next().unwrap_or_default();
    let cause = error_cause(message);
    if instance.is_empty() {
        format!("{operation} failed: {cause}")
    } else {
        format!("{operation} failed on {instance}: {cause}")
    }
}

#[cfg(test)]
mod tests {
    use super::summarize_error;

    #[test]
    fn summary_is_the_line_that_explains_the_failure() {
        let script = "s.run (db_1:a.b.start): ProcessException `command: x.sh, exit_code: 2, \
            stdout: applying 41\napplying 42\n, stderr: connecting\nFATAL: wrong password\n`";
        for (error, expected) in [
            (
                "others depend on it:\n[1] a\n[2] b".into(),
                "others depend on it: [1] a",
            ),
            (
                format!("Task failed: {script}"),
                "start failed on db_1: FATAL: wrong password (exit code 2)",
            ),
            (
                format!("3 operation errors:\n{script}\ns.run (db_2:a.b.start): E `no`\nTraceback of x"),
                "start failed on db_1: FATAL: wrong password (exit code 2) (and 2 more)",
            ),
            (
                "Task failed: p.f (a_1:i.create): KeyError `'x'`\nTraceback of p.f".into(),
                "create failed on a_1: 'x'",
            ),
            (
                format!("the update failed: db_1\nTask failed: {script}\nThe update was rolled back: x"),
                "start failed on db_1: FATAL: wrong password (exit code 2)",
            ),
            ("no such node (see a: b): c\nmore".into(), "no such node (see a: b): c"),
        ] {
            assert_eq!(summarize_error(&error), expected);
        }
    }
}
