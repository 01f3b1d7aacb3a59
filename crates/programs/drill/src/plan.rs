//! The steps of a drill.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_runtime::FailureTimeout;
use conclave_status::{ClusterStatus, NodeStatus};
use serde::{Deserialize, Serialize};

/// The default duration of a fault. It is longer than a failover.
pub(crate) const DEFAULT_DURATION: FailureTimeout = FailureTimeout::from_secs(4);
const MIN_DURATION: Duration = Duration::from_secs(1);
const MAX_DURATION: Duration = Duration::from_secs(1800);
const DEFAULT_LOSS_PERCENT: u8 = 10;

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
    /// A share of the cluster traffic that it receives is dropped.
    Loss,
    /// Its cluster traffic is dropped, while clients can still reach it.
    #[serde(alias = "partition")]
    Cut,
}

impl Fault {
    /// Returns whether the fault lasts for a time, in which the node may lose its custom workflows.
    pub(crate) fn is_lasting(self) -> bool {
        !matches!(self, Self::Switchover | Self::KillDatabase)
    }
}

/// The options of all faults of a drill.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct FaultOptions {
    pub duration: Option<Duration>,
    pub loss_percent: Option<u8>,
}

impl FaultOptions {
    /// # Errors
    /// Fails if an option is out of range.
    pub fn validate(self) -> Result<()> {
        ensure!(
            self.duration
                .is_none_or(|duration| (MIN_DURATION..=MAX_DURATION).contains(&duration)),
            "--duration: a fault must last between 1 second and 30 minutes"
        );
        ensure!(
            (1..100).contains(&self.loss_percent()),
            "--loss: expected a percentage from 1 to 99"
        );
        Ok(())
    }

    pub(crate) fn loss_percent(self) -> u8 {
        self.loss_percent.unwrap_or(DEFAULT_LOSS_PERCENT)
    }

    /// Returns how long a fault lasts, or `None` if it is a single event.
    pub(crate) fn duration_of(self, fault: Fault) -> Option<Duration> {
        fault
            .is_lasting()
            .then(|| self.duration.unwrap_or(DEFAULT_DURATION.get()))
    }

    /// Returns the time that a fault gets to take effect before the drill waits for the recovery.
    pub(crate) fn wait_for(self, fault: Fault) -> Duration {
        self.duration_of(fault).unwrap_or(DEFAULT_DURATION.get())
    }

    /// Describes a fault in plain words.
    pub(crate) fn describe(self, fault: Fault, node: &str) -> String {
        let seconds = self.wait_for(fault).as_secs_f64();
        match fault {
            Fault::Switchover => format!("The active node hands over to {node}, as in planned maintenance."),
            Fault::Kill => {
                format!("The manager, PostgreSQL and RabbitMQ on {node} are killed, and restart after {seconds} s.")
            }
            Fault::KillDatabase => format!("PostgreSQL on {node} is killed, and its manager restarts it immediately."),
            Fault::Freeze => format!("The manager on {node} is suspended for {seconds} s, as if its machine hung."),
            Fault::Cut => format!(
                "The network between {node} and the other nodes is cut for {seconds} s. Clients can still reach it."
            ),
            Fault::Loss => format!(
                "For {seconds} s, {node} loses {} % of the packets that the other nodes send to it.",
                self.loss_percent()
            ),
        }
    }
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
                "{text:?} is not a valid step: write switchover, kill, kill-database, freeze, cut or loss, then a \
                 colon, then primary, standby, leader or a node's name"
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
    pub fn is_packet_loss(&self) -> bool {
        self.fault == Fault::Loss
    }

    pub(crate) fn switchover_to(target: &str) -> Self {
        Self {
            fault: Fault::Switchover,
            target: target.to_owned(),
            text: format!("switchover:{target}"),
        }
    }

    /// Names the target for a preview. `current` is the node that the step would affect now.
    pub(crate) fn describe_target(&self, current: &str) -> String {
        match self.target.as_str() {
            "standby" => format!("a standby (now {current})"),
            role @ ("primary" | "leader") => format!("the {role} (now {current})"),
            name => name.to_owned(),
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
