//! The inputs of a round. No time in them comes from a host's clock.

use super::Record;

/// A host. One without watches only shows whether the managers can reach hosts.
#[derive(Debug, Clone, Default)]
pub struct Host {
    pub tenant: String,
    pub site: Option<String>,
    pub deployment: i64,
    /// Whether the host is started, and no user has stopped it.
    pub should_run: bool,
    /// Whether the host and all instances on it are started.
    pub is_installed: bool,
    /// Whether the deployment has an active execution.
    pub is_busy: bool,
    /// The agent's heartbeat interval, if the host has an agent that has made contact.
    pub heartbeat: Option<f64>,
    /// The time since the agent's last contact through the API or a broker.
    pub agent_age: Option<f64>,
    /// The time since the last point of any instance on the host.
    pub metric_age: Option<f64>,
    /// The observed time between the host's points.
    pub metric_interval: Option<f64>,
    /// The time for which the deciding manager has tracked the deployment's points.
    pub tracked_for: f64,
    /// The time for which the deciding manager has been connected to all brokers, if the host has no other channel.
    pub connected_for: Option<f64>,
    /// The time since any policy last fired for the host.
    pub firing_age: Option<f64>,
    pub watches: Vec<Watch>,
}

/// One `host_failure` policy on one host.
#[derive(Debug, Clone, Default)]
pub struct Watch {
    pub timeout: f64,
    /// The minimum time between two heals, and the first delay of the backoff.
    pub interval: f64,
    /// Whether the user wants a member of the policy to run on this host.
    pub should_run: bool,
    pub is_paused: bool,
    /// Whether the workflow starts even if the deployment is busy.
    pub is_forced: bool,
    /// Whether a user has released the policy since the last round.
    pub is_release_requested: bool,
    pub metric: MetricStatus,
    /// The last heal, unless its executions were deleted.
    pub heal: Option<HealProgress>,
    pub record: Record,
}

/// The status of the metrics that a policy watches, on the deciding manager.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetricStatus {
    #[default]
    Unseen,
    Current,
    Overdue,
}

/// The progress of the executions that a policy has started for a host.
#[derive(Debug, Clone, Copy)]
pub struct HealProgress {
    pub status: HealStatus,
    /// Whether the heal has finished its uninstall.
    pub has_uninstalled: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealStatus {
    Running,
    Succeeded,
    Failed,
    /// The heal was cancelled, or a user has stopped or uninstalled the deployment since.
    Abandoned,
}

impl Watch {
    pub(super) fn heal_status(&self) -> Option<HealStatus> {
        self.heal.map(|heal| heal.status)
    }

    pub(super) fn is_healing(&self) -> bool {
        self.heal_status() == Some(HealStatus::Running)
    }
}
