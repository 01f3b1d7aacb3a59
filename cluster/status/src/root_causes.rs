//! Groups the causes of a status under those that explain them. This module does no I/O.

use crate::{Cause, CauseCode, ClusterStatus, Severity};

/// The codes that can explain other causes. Each is more fundamental than those after it.
const ROOTS: &[CauseCode] = &[
    CauseCode::MtuBlackHole,
    CauseCode::NoQuorum,
    CauseCode::NodeUnreachable,
    CauseCode::DiskHung,
    CauseCode::DiskLow,
    CauseCode::DatabaseDamaged,
    CauseCode::DatabaseBehind,
    CauseCode::PostgresHung,
    CauseCode::NodeWithoutQuorum,
    CauseCode::NoLeader,
    CauseCode::DatabaseRepair,
    CauseCode::PostgresUnhealthy,
    CauseCode::NoPrimary,
    CauseCode::StandbyNotStreaming,
    CauseCode::CommitsBlocked,
    CauseCode::CommitsFailing,
];
/// The codes that follow when a database does not work.
const DATABASE_SYMPTOMS: &[CauseCode] = &[
    CauseCode::NoPrimary,
    CauseCode::PrimaryHung,
    CauseCode::CommitsBlocked,
    CauseCode::CommitsFailing,
    CauseCode::DatabaseUnreachable,
    CauseCode::NodeStarting,
    CauseCode::PostgresHung,
    CauseCode::PostgresUnhealthy,
    CauseCode::ReplicationChange,
    CauseCode::ReplicationLag,
    CauseCode::StandbyNotStreaming,
    CauseCode::TaskStalled,
    CauseCode::RecoveryPointLate,
];
/// The codes that follow when nodes cannot reach each other.
const NETWORK_SYMPTOMS: &[CauseCode] = &[
    CauseCode::NoQuorum,
    CauseCode::NoLeader,
    CauseCode::NodeUnreachable,
    CauseCode::NodeMarkedDown,
    CauseCode::NodeWithoutQuorum,
    CauseCode::LeaderUnreachable,
    CauseCode::NetworkLink,
    CauseCode::FilePortBlocked,
    CauseCode::FilesMissing,
];

/// A cause that no other one explains, and the causes that should end with it.
#[derive(Debug)]
pub struct RootCause<'a> {
    pub cause: &'a Cause,
    pub consequences: Vec<&'a Cause>,
}

impl RootCause<'_> {
    fn severity(&self) -> Severity {
        let severities = self.consequences.iter().map(|cause| cause.severity);
        severities.fold(self.cause.severity, Severity::max)
    }
}

impl ClusterStatus {
    /// Returns the root causes, the most severe first. Every cause is in exactly one group.
    pub fn root_causes(&self) -> Vec<RootCause<'_>> {
        let mut causes: Vec<&Cause> = self.causes.iter().collect();
        causes.sort_by_key(|cause| ROOTS.iter().position(|code| *code == cause.code).unwrap_or(ROOTS.len()));
        let mut roots: Vec<RootCause<'_>> = Vec::new();
        for cause in causes {
            match roots.iter_mut().find(|root| self.explains(root.cause, cause)) {
                Some(root) => root.consequences.push(cause),
                None => roots.push(RootCause {
                    cause,
                    consequences: Vec::new(),
                }),
            }
        }
        roots.sort_by_key(|root| std::cmp::Reverse(root.severity()));
        roots
    }

    fn explains(&self, root: &Cause, other: &Cause) -> bool {
        if !ROOTS.contains(&root.code) || root.code == other.code {
            return false;
        }
        let is_same_node = root.subject() == other.subject();
        if NETWORK_SYMPTOMS.contains(&other.code) {
            return match root.code {
                CauseCode::NoQuorum | CauseCode::NoLeader | CauseCode::MtuBlackHole => true,
                CauseCode::NodeWithoutQuorum | CauseCode::DiskHung => is_same_node,
                _ => false,
            };
        }
        let is_on_primary = self.primary().is_some_and(|primary| primary.name == root.subject());
        let affects_all = is_on_primary || root.severity == Severity::Critical || root.code == CauseCode::MtuBlackHole;
        match other.code {
            CauseCode::NoRedundancy | CauseCode::CommitsBlocked => true,
            code => DATABASE_SYMPTOMS.contains(&code) && (is_same_node || affects_all),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::{assessed, stop};

    fn root_codes(status: &ClusterStatus) -> Vec<CauseCode> {
        let roots = status.root_causes();
        let grouped: usize = roots.iter().map(|root| 1 + root.consequences.len()).sum();
        assert_eq!(grouped, status.causes.len());
        roots.iter().map(|root| root.cause.code).collect()
    }

    #[test]
    fn two_dead_nodes_have_one_root_cause_that_hides_no_other_problem() {
        let mut status = assessed(3, |status, _| {
            stop(status, 2);
            stop(status, 3);
            status.minority = true;
            status.leader = None;
        });
        assert_eq!(root_codes(&status), [CauseCode::NoQuorum]);
        status
            .causes
            .insert(0, Cause::new(CauseCode::DiskLow, "node1/disk", "", None));
        assert_eq!(root_codes(&status), [CauseCode::NoQuorum, CauseCode::DiskLow]);
    }

    #[test]
    fn only_a_dead_primary_is_the_root_cause_of_another_nodes_replication() {
        let with_dead_node = |id| {
            let mut status = assessed(3, |status, _| stop(status, id));
            status
                .causes
                .push(Cause::new(CauseCode::StandbyNotStreaming, "node2/postgres", "", None));
            root_codes(&status)
        };
        assert_eq!(with_dead_node(1), [CauseCode::NodeUnreachable]);
        assert_eq!(
            with_dead_node(3),
            [CauseCode::NodeUnreachable, CauseCode::StandbyNotStreaming]
        );
    }
}
