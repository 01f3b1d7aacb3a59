//! The states of a deployment's policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ExecutionId;

string_enum! {
    /// From most to least urgent.
    #[derive(Copy)]
    PolicyState {
        Paused = "paused",
        Held = "held",
        Backoff = "backoff",
        Healing = "healing",
        Waiting = "waiting",
        Misconfigured = "misconfigured",
        Silent = "silent",
        MetricsMissing = "metrics_missing",
        Watching = "watching",
        Inactive = "inactive",
    }
}

impl PolicyState {
    pub const ALL: [Self; 10] = [
        Self::Paused,
        Self::Held,
        Self::Backoff,
        Self::Healing,
        Self::Waiting,
        Self::Misconfigured,
        Self::Silent,
        Self::MetricsMissing,
        Self::Watching,
        Self::Inactive,
    ];
}

/// A policy of one of a deployment's groups.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentPolicy {
    pub group: String,
    pub name: String,
    #[serde(rename = "type")]
    pub type_name: String,
    /// A `host_failure` policy has the most urgent state of its hosts.
    pub state: PolicyState,
    /// One line that explains the state. It is empty if there is nothing to explain.
    pub reason: String,
    /// The hosts of a `host_failure` policy.
    pub hosts: Vec<PolicyHost>,
}

/// The decision of a `host_failure` policy for one host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PolicyHost {
    /// The ID of the host's node instance.
    pub id: String,
    pub state: PolicyState,
    pub reason: String,
    /// The number of heals since the host was last healthy.
    pub attempts: u32,
    /// The last heal.
    pub execution_id: Option<ExecutionId>,
}

string_enum! {
    #[derive(Copy)]
    PolicyAction { Pause = "pause", Resume = "resume", Release = "release", }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ChangePolicies {
    /// `resume` ends a pause. `release` ends a pause, or else heals the hosts that are held or in backoff.
    pub action: PolicyAction,
    /// Limits the action to the policies of this group.
    pub group: Option<String>,
    /// Limits the action to the policies with this name.
    pub name: Option<String>,
}
