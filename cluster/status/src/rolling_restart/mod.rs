//! The rolling restart, as a state machine. Its state is a cluster setting, so any node can continue it.
//!
//! [`RollingRestart::plan`] lists the steps, and [`RollingRestart::decide`] returns the next action from the cluster
//! status. Every action can be repeated. A step is stored before its action is taken, so a driver that dies or is
//! replaced between the two does no harm.

mod decide;
#[cfg(test)]
mod simulation;

use std::collections::BTreeSet;

use conclave_cluster_state::{Origin, Trigger};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Cause, CauseCode, ClusterStatus, NodeReport, Severity};
pub use decide::{Action, View};

/// Whether a rolling restart has ended, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RestartStatus {
    Running,
    Finished,
    Failed,
}

/// What the operator has requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartOptions {
    /// Whether the managers keep running.
    pub postgres_only: bool,
    /// The longest wait for the custom workflows of one node.
    pub workflow_timeout_seconds: Option<u64>,
}

/// The state of a rolling restart. Version 0.3 stored only its first three fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RollingRestart {
    pub status: RestartStatus,
    /// The current step, or the result.
    pub message: String,
    pub updated_at: Timestamp,
    /// It is absent in a state that version 0.3 stored.
    #[serde(default)]
    pub id: Option<String>,
    /// Increases with each change of this state.
    #[serde(default)]
    pub revision: u64,
    #[serde(default)]
    pub options: RestartOptions,
    /// The subjects of the problems that existed before the restart and do not block it.
    #[serde(default)]
    pub known_problems: BTreeSet<String>,
    /// The remaining steps. The first one is in progress.
    #[serde(default)]
    pub steps: Vec<Step>,
    /// The node that the restart has drained, and must undrain even if it fails.
    #[serde(default)]
    pub drained: Option<String>,
    #[serde(default)]
    pub restarted: Vec<RestartedNode>,
    /// The reason why no more nodes are restarted.
    #[serde(default)]
    pub failure: Option<String>,
    /// The request that started the restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_by: Option<Origin>,
}

/// A finished restart of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestartedNode {
    pub node: String,
    /// Whether the primary was restarted without a switchover.
    pub in_place: bool,
    pub milliseconds: u64,
}

/// A step of a rolling restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// Waits until the node owns no execution, because the code of a custom workflow exits with its manager.
    Drain {
        node: String,
        /// Whether the previous check found the node idle. A second check finds an execution that the node was
        /// claiming when it was drained.
        was_idle: bool,
    },
    /// Moves the cluster's roles away from the node, restarts it, and waits until the cluster is healthy.
    Restart {
        node: String,
        kind: RestartKind,
        /// The incarnation of the process that must end. It is set once the restart may be requested.
        replaces: Option<String>,
    },
    /// Lets the drained node take work again.
    Undrain,
}

/// What is restarted on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestartKind {
    Manager,
    Postgres,
    /// The primary's server, without a switchover. A standby's limits must not be lower than the primary's, so a lower
    /// limit reaches the primary first.
    PrimaryInPlace,
    /// A standby's server, if it has kept a higher limit because it restarted before it had replayed the change.
    PostgresIfNotLowered,
}

/// A request to restart one node. It is a cluster setting, which the node executes only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartRequest {
    pub id: String,
    /// Whether only PostgreSQL is restarted.
    pub postgres_only: bool,
    /// The time of the request by the node's own clock, which decides whether the request has expired.
    pub at: Timestamp,
}

impl RollingRestart {
    /// Plans a restart of the standbys, then the leader, and the primary last.
    ///
    /// # Errors
    /// Returns the reason why the cluster cannot be restarted now.
    pub fn plan(id: String, options: RestartOptions, status: &ClusterStatus, now: Timestamp) -> Result<Self, String> {
        if let Some(drill) = &status.drill {
            return Err(format!("cannot restart: {}. Wait for its end", drill.describe()));
        }
        if let Some(running) = Self::in_progress(status) {
            return Err(format!(
                "a rolling restart is already running: {}. `conclave cluster restart --cancel` ends it",
                running.message
            ));
        }
        let problems = || status.causes_from(Severity::Error);
        let blocking =
            describe(problems().filter(|cause| cause.code == CauseCode::DiskHung || blocks_restart(&cause.what)));
        if !blocking.is_empty() {
            return Err(format!(
                "cannot restart: the cluster cannot tolerate the loss of another node: {blocking}"
            ));
        }
        if status.primary().is_none() && options.postgres_only {
            return Err("this cluster uses an external PostgreSQL: restart it with its own tools".into());
        }
        Ok(Self {
            status: RestartStatus::Running,
            message: "starting".into(),
            updated_at: now,
            id: Some(id),
            revision: Self::latest(status).map_or(0, |previous| previous.revision + 1),
            options,
            known_problems: problems().map(|cause| cause.what.clone()).collect(),
            steps: plan_steps(options, status),
            drained: None,
            restarted: Vec::new(),
            failure: None,
            requested_by: None,
        })
    }

    /// Removes the steps of all other nodes from a plan.
    pub fn limit_to(&mut self, name: &str) {
        let mut is_kept = false;
        self.steps.retain(|step| {
            if let Step::Drain { node, .. } | Step::Restart { node, .. } = step {
                is_kept = node == name;
            }
            is_kept
        });
    }

    /// Returns the origin of the drains, switchovers and stops of this restart.
    pub fn step_origin(&self) -> Origin {
        Origin::new(Trigger::RollingRestart).by_account_of(&self.requested_by.clone().unwrap_or_default())
    }

    pub fn is_running(&self) -> bool {
        self.status == RestartStatus::Running
    }

    /// Returns the restart that is running, if there is one.
    pub fn in_progress(status: &ClusterStatus) -> Option<Self> {
        Self::latest(status).filter(Self::is_running)
    }

    /// Returns the newest state that any node reports.
    pub fn latest(status: &ClusterStatus) -> Option<Self> {
        let states = status.reports().filter_map(NodeReport::restart);
        states.max_by_key(|state| state.revision).cloned()
    }

    /// Marks a restart that version 0.3 left unfinished as failed. Its state has no steps that a leader could continue.
    #[must_use]
    pub fn unless_interrupted(mut self) -> Self {
        if self.id.is_none() && self.is_running() {
            self.status = RestartStatus::Failed;
            self.message = format!("interrupted while {}", self.message);
        }
        self
    }
}

fn plan_steps(options: RestartOptions, status: &ClusterStatus) -> Vec<Step> {
    let restart = |node: &str, kind| Step::Restart {
        node: node.to_owned(),
        kind,
        replaces: None,
    };
    let primary = status.primary().map(|primary| primary.name.as_str());
    let leader = status.leader.as_ref().map(|leader| leader.name.as_str());
    let lowered = primary.filter(|primary| status.report(primary).is_some_and(has_pending_decrease));
    let mut steps = Vec::from_iter(lowered.map(|primary| restart(primary, RestartKind::PrimaryInPlace)));
    let mut names: Vec<&str> = status.nodes.iter().map(|node| node.name.as_str()).collect();
    names.sort_by_key(|name| (Some(*name) == primary, Some(*name) == leader));
    for name in names {
        if !options.postgres_only {
            steps.push(Step::Drain {
                node: name.to_owned(),
                was_idle: false,
            });
            steps.push(restart(name, RestartKind::Manager));
            steps.push(Step::Undrain);
        } else if Some(name) != lowered {
            steps.push(restart(name, RestartKind::Postgres));
        }
        if lowered.is_some_and(|primary| primary != name) {
            steps.push(restart(name, RestartKind::PostgresIfNotLowered));
        }
    }
    steps
}

/// Returns whether a node has a pending decrease of a parameter that standbys must not set lower than the primary.
fn has_pending_decrease(report: &NodeReport) -> bool {
    let mut pending = report
        .managed_postgres()
        .into_iter()
        .flat_map(|server| &server.parameters.pending);
    pending.any(|parameter| parameter.wanted < parameter.running)
}

/// Returns whether a restart would make a problem worse. That applies to a node that is down, to the cluster as a
/// whole, and to the components that a failover needs. Other problems are fixed by a restart or unaffected by it.
fn blocks_restart(subject: &str) -> bool {
    match subject.split_once('/') {
        Some((_, component)) => matches!(component, "raft" | "postgres" | "store"),
        None => true,
    }
}

fn describe<'a>(causes: impl Iterator<Item = &'a Cause>) -> String {
    let texts: Vec<String> = causes.map(|cause| format!("{}: {}", cause.what, cause.why)).collect();
    texts.join("; ")
}
