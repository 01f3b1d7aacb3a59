//! The steps of a drill.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result};
use conclave_status::{ClusterStatus, NodeStatus};
use serde::{Deserialize, Serialize};

/// What happens to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// The node becomes the active node.
    Switchover,
    /// Its manager, PostgreSQL and RabbitMQ are killed.
    Kill,
    KillDatabase,
    /// Its manager, which handles the traffic of both Raft and the database, is suspended.
    Freeze,
    /// Its cluster traffic is dropped, while clients can still reach it.
    #[serde(alias = "partition")]
    Cut,
}

/// One step of a drill, in the form `FAULT:NODE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub(crate) fault: Fault,
    /// `primary`, `standby`, `leader` or a node's name.
    target: String,
    text: String,
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (fault, target) = text.split_once(':').filter(|(_, target)| !target.is_empty())?;
            Some(Self {
                fault: serde_json::from_value(fault.into()).ok()?,
                target: target.to_owned(),
                text: text.to_owned(),
            })
        };
        parse().ok_or_else(|| {
            format!(
                "{text:?} is not a valid step: write switchover, kill, kill-database, freeze or cut, then a colon, \
                 then primary, standby, leader or a node's name"
            )
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Step {
    pub(crate) fn switchover_to(target: &str) -> Self {
        Self {
            fault: Fault::Switchover,
            target: target.to_owned(),
            text: format!("switchover:{target}"),
        }
    }

    /// Returns the node that the step affects now. `successor` is the best node to become active.
    pub(crate) fn resolve<'a>(&self, status: &'a ClusterStatus, successor: Option<&str>) -> Result<&'a NodeStatus> {
        let primary = status.primary().map(|node| node.id);
        let is_match = |node: &&NodeStatus| match self.target.as_str() {
            "primary" => primary == Some(node.id),
            "standby" if self.fault == Fault::Switchover => successor == Some(&node.name),
            "standby" => primary.is_some_and(|primary| primary != node.id),
            "leader" => status.leader.as_ref().is_some_and(|leader| leader.id == node.id),
            name => node.name == name,
        };
        status
            .nodes
            .iter()
            .find(is_match)
            .with_context(|| format!("{self}: this cluster has no such node"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_needs_a_known_fault_and_a_target() {
        let fault = |text: &str| text.parse::<Step>().map(|step| step.fault).ok();
        assert_eq!(fault("kill-database:db-1"), Some(Fault::KillDatabase));
        assert_eq!(
            (fault("cut:leader"), fault("partition:leader")),
            (Some(Fault::Cut), Some(Fault::Cut))
        );
        assert_eq!([fault("burn:primary"), fault("kill"), fault("kill:")], [None; 3]);
    }
}
