//! Decides which nodes the commit quorum should have.

use std::collections::BTreeSet;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{DatabaseCommand, ReplicationConfig};

use super::{Action, CoordinatorView, Observation, Role, is_caught_up, observation};

/// Returns the quorum members that the cluster should have now. A node is never removed for being unreachable: a
/// majority is still enough to commit, and a smaller quorum would only make the next failure fatal.
pub(super) fn desired_quorum_members(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> BTreeSet<NodeId> {
    let serving_primary = observation(view, config.primary).filter(|primary| primary.serving == Some(config.epoch));
    let Some(primary) = serving_primary else {
        return config.quorum_members.clone();
    };
    let mut wanted = wanted_members(view, config, primary);
    // A primary that should leave hands over first.
    wanted.insert(config.primary);
    wanted
}

fn wanted_members(view: &CoordinatorView<'_>, config: &ReplicationConfig, primary: &Observation) -> BTreeSet<NodeId> {
    let has_copied = |id: NodeId| {
        let has_same_timeline = observation(view, id).is_some_and(|standby| standby.timeline == primary.timeline);
        has_same_timeline && is_caught_up(view, id, primary)
    };
    view.members
        .wanted(|id| config.quorum_members.contains(&id) || has_copied(id))
}

/// Returns the responsive nodes outside the quorum that could complete it without the consent of its members.
pub(super) fn reinforcements(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> BTreeSet<NodeId> {
    if !config.quorum().has_free_seat() {
        return BTreeSet::new();
    }
    let mut outside = &view.members.all - &config.quorum_members;
    outside.retain(|id| observation(view, *id).is_some());
    outside
}

/// Adds a node that has copied the data from `primary`, if too few members are left to acknowledge a commit. An
/// ordinary change of the members would wait for them.
pub(super) fn reinforce(view: &CoordinatorView<'_>, config: &ReplicationConfig, primary: NodeId) -> Option<Action> {
    let source = observation(view, primary).filter(|source| source.role == Role::Primary)?;
    let standbys = config.quorum_members.iter().filter_map(|id| observation(view, *id));
    let streaming = standbys.filter(|standby| standby.streaming).count();
    if streaming + 1 >= config.quorum().majority() {
        return None;
    }
    let ready = &wanted_members(view, config, source) & &reinforcements(view, config);
    Some(Action::Propose(DatabaseCommand::AddMember {
        epoch: view.database.last_epoch,
        node: *ready.first()?,
    }))
}
