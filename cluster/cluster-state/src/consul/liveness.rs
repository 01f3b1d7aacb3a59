//! The check `serfHealth`, which shows whether a member is alive (docs/reference/consul.md#restarts-and-failures).

use super::{Check, CheckStatus, ConsulState, SERF_HEALTH};

/// The state of a member's check. It is stored as the check's status and output, which every release can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    Alive,
    /// The member has announced a restart, and still responds.
    Stopping,
    /// The member has announced a restart, and is down.
    Restarting,
    Dead,
}

impl Liveness {
    const ALL: [Self; 4] = [Self::Alive, Self::Stopping, Self::Restarting, Self::Dead];

    /// Returns the state that a check shows, or `None` if it is not a member's `serfHealth`.
    pub fn of(check: &Check) -> Option<Self> {
        let is_shown = |liveness: &Self| &*check.id == SERF_HEALTH && check.output == liveness.output();
        Self::ALL.into_iter().find(is_shown)
    }

    pub(super) fn output(self) -> &'static str {
        match self {
            Self::Alive => "Agent alive and reachable",
            Self::Stopping => "Agent is about to restart",
            Self::Restarting => "Agent is restarting",
            Self::Dead => "Agent not live or unreachable",
        }
    }

    fn status(self) -> CheckStatus {
        match self {
            Self::Alive | Self::Stopping | Self::Restarting => CheckStatus::Passing,
            Self::Dead => CheckStatus::Critical,
        }
    }
}

impl ConsulState {
    /// Returns the liveness of a member, or `None` if there is no member with this name.
    pub fn liveness(&self, name: &str) -> Option<Liveness> {
        let member = self.services.node(name).filter(|node| node.member.is_some())?;
        Liveness::of(member.checks.get(SERF_HEALTH)?)
    }

    pub(crate) fn set_member_liveness(&mut self, index: u64, name: &str, alive: bool) {
        let next = match self.liveness(name) {
            _ if alive => Liveness::Alive,
            Some(Liveness::Stopping | Liveness::Restarting) => Liveness::Restarting,
            Some(Liveness::Alive | Liveness::Dead) | None => Liveness::Dead,
        };
        self.show_liveness(index, name, next);
    }

    pub(super) fn begin_restart(&mut self, index: u64, name: &str) {
        if self.liveness(name) == Some(Liveness::Alive) {
            self.show_liveness(index, name, Liveness::Stopping);
        }
    }

    pub(super) fn end_restart(&mut self, index: u64, name: &str) {
        match self.liveness(name) {
            Some(Liveness::Stopping) => self.show_liveness(index, name, Liveness::Alive),
            Some(Liveness::Restarting) => self.show_liveness(index, name, Liveness::Dead),
            Some(Liveness::Alive | Liveness::Dead) | None => {}
        }
    }

    fn show_liveness(&mut self, index: u64, name: &str, liveness: Liveness) {
        let output = liveness.output().to_owned();
        self.services
            .update_check(index, name, SERF_HEALTH, liveness.status(), output);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterState, NodePorts};

    #[test]
    fn a_member_is_critical_only_if_it_is_down_outside_a_restart() {
        type Step = fn(&mut ConsulState);
        let begin: Step = |state| state.begin_restart(2, "node1");
        let end: Step = |state| state.end_restart(2, "node1");
        let down: Step = |state| state.set_member_liveness(2, "node1", false);
        let up: Step = |state| state.set_member_liveness(2, "node1", true);
        let cases = [
            (vec![down], Liveness::Dead),
            (vec![begin, down], Liveness::Restarting),
            (vec![begin, down, up], Liveness::Alive),
            (vec![begin, down, up, end], Liveness::Alive),
            (vec![begin, down, up, down], Liveness::Dead),
            (vec![begin, down, end], Liveness::Dead),
            (vec![begin, end], Liveness::Alive),
            (vec![begin, end, down], Liveness::Dead),
            (vec![down, begin], Liveness::Dead),
        ];
        let mut cluster = ClusterState::default();
        let address = "192.0.2.1".to_owned();
        cluster.add_node(
            1,
            "node1".into(),
            address,
            NodePorts::default(),
            jiff::Timestamp::UNIX_EPOCH,
        );
        for (number, (steps, expected)) in cases.into_iter().enumerate() {
            let mut state = cluster.consul().clone();
            steps.iter().for_each(|step| step(&mut state));
            assert_eq!(state.liveness("node1"), Some(expected), "case {number}");
        }
    }
}
