//! The documents that workflows and operations read and write.

use serde::Deserialize;
use serde_json::Value;

/// The `system_properties` of a node instance.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct SystemProperties {
    #[serde(deserialize_with = "super::if_valid")]
    pub service_state: Option<ServiceCondition>,
    pub status: CheckResult,
    pub configuration_drift: CheckResult,
    pending_install: Value,
    pending_reinstall: Value,
    pending_relationships: Value,
    pending_rollback: Value,
}

impl SystemProperties {
    /// Returns whether an update has skipped a change of the instance.
    pub fn has_pending_changes(&self) -> bool {
        self.pending_install == true || self.pending_reinstall == true || self.pending_relationships.is_array()
    }

    /// Returns whether the rollback of an update has failed to restore the instance.
    pub fn has_failed_rollback(&self) -> bool {
        self.pending_rollback == true
    }
}

string_enum! {
    /// The state of a started instance whose service does not run.
    ServiceCondition { Stopped = "stopped", Failed = "failed", }
}

/// The result of `check_status` or `check_drift`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct CheckResult {
    #[serde(deserialize_with = "super::if_valid")]
    pub ok: Option<bool>,
    pub result: Value,
    unknown: Value,
}

impl CheckResult {
    /// Returns whether the check could not run or timed out, so that it says nothing about the instance.
    pub fn is_unknown(&self) -> bool {
        self.unknown == true
    }

    /// Returns whether the check ran and raised an error.
    pub fn has_failed(&self) -> bool {
        self.ok == Some(false) && !self.is_unknown()
    }
}

/// One of the `steps` of a deployment update.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct UpdateStep {
    #[serde(deserialize_with = "super::if_valid")]
    pub action: Option<StepAction>,
    pub entity_type: String,
    /// The keys and indexes that lead to the entity, starting at its section of the plan.
    pub entity_id: Vec<Value>,
}

string_enum! {
    #[derive(Copy)]
    StepAction { Add = "add", Remove = "remove", Modify = "modify", }
}

/// The `parameters` of a task in an execution's graph.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct TaskParameters<'a> {
    pub instance: &'a str,
    pub operation: &'a str,
    /// The ID of the task's subgraph in a built-in workflow.
    pub parent: Option<&'a str>,
    /// The ID of the task's subgraph in a workflow in Python.
    pub containing_subgraph: Option<&'a str>,
}

/// One of the `error_causes` of an event.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ErrorCause<'a> {
    #[serde(rename = "type")]
    pub type_name: &'a str,
    pub message: &'a str,
    pub traceback: &'a str,
}
