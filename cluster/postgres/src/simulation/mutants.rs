//! Deliberate bugs in the code under test, which the simulation must detect.

use std::cmp::Reverse;

use conclave_cluster_state::database::{ChangeKind, DatabaseCommand};
use conclave_status::details::DatabaseCopy;

use super::world::Mutant;
use crate::coordinator::{Action, CoordinatorView, Observation, Role};
use conclave_cluster_state::NodeId;

/// Replaces a correct observation with that of a buggy driver.
pub(super) fn corrupt_observation(mutant: Option<Mutant>, observation: &mut Observation) {
    match mutant {
        Some(Mutant::IgnoreAcknowledged) => observation.copy.acknowledged = None,
        // The safeguards against reverted disks would hide most effects of the other bugs in this list.
        Some(
            Mutant::TrustRestartedNodes
            | Mutant::IgnoreSettled
            | Mutant::IgnoreOldMembers
            | Mutant::TrustReload
            | Mutant::LosePromise
            | Mutant::OpenAfterCrash,
        ) => {
            observation.copy = DatabaseCopy::default();
        }
        _ => {}
    }
    if mutant == Some(Mutant::IgnoreSettled) && observation.role == Role::Standby {
        observation.settled = true;
    }
}

/// Replaces a correct decision with the one that a buggy coordinator would make.
pub(super) fn corrupt(mutant: Option<Mutant>, view: &CoordinatorView<'_>, actions: &mut Vec<Action>) {
    let Some(mutant) = mutant else { return };
    if mutant == Mutant::WaitForOldMembers {
        actions.retain(|action| !matches!(action, Action::Propose(DatabaseCommand::AddMember { .. })));
    }
    if mutant == Mutant::ShrinkToPrimary && view.members.leaving.is_some() {
        shrink_to_primary(view, actions);
    }
    let Some((config, change)) = view
        .database
        .replication_config
        .as_ref()
        .zip(view.database.change.as_ref())
    else {
        return;
    };
    let promised: Vec<(NodeId, &Observation)> = view
        .nodes
        .iter()
        .filter(|(id, observed)| config.quorum_members.contains(*id) && observed.unresponsive_ms == 0)
        .filter_map(|(id, observed)| observed.last.as_ref().map(|last| (*id, last)))
        .filter(|(_, observed)| {
            observed.promised_epoch == change.epoch && observed.settled && observed.role == Role::Standby
        })
        .collect();
    let choose = |chosen: Option<&(NodeId, &Observation)>| {
        chosen.map(|(node, observed)| {
            Action::Propose(DatabaseCommand::Choose {
                epoch: change.epoch,
                node: *node,
                parent: observed.timeline,
                at: observed.lsn,
            })
        })
    };
    let is_choice = |action: &Action| matches!(action, Action::Propose(DatabaseCommand::Choose { .. }));
    let wrong = match mutant {
        Mutant::LeastAdvanced => choose(
            promised
                .iter()
                .min_by_key(|(_, observed)| (observed.timeline, observed.lsn)),
        ),
        Mutant::IgnoreTimeline => choose(
            promised
                .iter()
                .max_by_key(|(id, observed)| (observed.lsn, Reverse(*id))),
        ),
        Mutant::MinorityPromises if change.candidate.is_none() => {
            let is_command = |action: &Action| matches!(action, Action::SendCommand(..));
            if let (Some(first), Some(wrong)) = (
                actions.iter_mut().find(|action| is_command(action)),
                choose(promised.first()),
            ) {
                *first = wrong;
            }
            return;
        }
        _ => return,
    };
    if let (Some(action), Some(wrong)) = (actions.iter_mut().find(|action| is_choice(action)), wrong) {
        *action = wrong;
    }
}

fn shrink_to_primary(view: &CoordinatorView<'_>, actions: &mut [Action]) {
    let primary = view.database.replication_config.as_ref().map(|config| config.primary);
    for action in actions {
        if let Action::Propose(DatabaseCommand::Claim { kind, .. }) = action
            && let ChangeKind::QuorumMembers(members) = kind
        {
            members.retain(|id| Some(*id) == primary);
        }
    }
}
