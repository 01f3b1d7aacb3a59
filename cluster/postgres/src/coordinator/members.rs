//! Decides which nodes the commit quorum should have.

use std::collections::BTreeSet;

use conclave_cluster_state::database::{DatabaseCommand, ReplicationConfig};
use conclave_cluster_state::{Members, NodeId, Quorum};

use super::{Action, CoordinatorView, Observation, Role, is_caught_up, observation};

/// The source of the quorum members.
#[derive(Debug, Clone, Copy)]
pub enum MemberRule<'a> {
    /// Every node that has copied the data is a member.
    DataNodes(&'a Members),
    /// The members follow the Raft voters, until the upgrade from version 5 is finalized. The voters are absent during
    /// a membership change.
    Voters(Option<&'a BTreeSet<NodeId>>),
}

/// Returns the quorum members that the cluster should have now. A node is never removed for being unreachable: a
/// majority is still enough to commit, and a smaller quorum would only make the next failure fatal.
pub(super) fn desired_quorum_members(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> BTreeSet<NodeId> {
    let serving_primary = observation(view, config.primary).filter(|primary| primary.serving == Some(config.epoch));
    let desired = serving_primary.and_then(|primary| match view.member_rule {
        MemberRule::DataNodes(members) => {
            let mut wanted = wanted_members(view, config, members, primary);
            // A primary that should leave hands over first.
            wanted.insert(config.primary);
            Some(wanted)
        }
        MemberRule::Voters(voters) => voters
            .filter(|voters| are_voters_ready(view, config, voters, primary))
            .cloned(),
    });
    desired.unwrap_or_else(|| config.quorum_members.clone())
}

fn wanted_members(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    members: &Members,
    primary: &Observation,
) -> BTreeSet<NodeId> {
    let has_copied = |id: NodeId| {
        let has_same_timeline = observation(view, id).is_some_and(|standby| standby.timeline == primary.timeline);
        has_same_timeline && is_caught_up(view, id, primary)
    };
    members.wanted(|id| config.quorum_members.contains(&id) || has_copied(id))
}

/// Returns whether all new standbys among the voters are streaming and nearly caught up. A new standby cannot clone a
/// damaged primary, and only a quorum member can take over from it. In that case a majority of the voters is enough.
fn are_voters_ready(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    voters: &BTreeSet<NodeId>,
    primary: &Observation,
) -> bool {
    let is_ready = |id: &NodeId| config.quorum_members.contains(id) || is_caught_up(view, *id, primary);
    let streaming = voters.iter().filter(|id| is_caught_up(view, **id, primary)).count();
    let has_majority = streaming + 1 >= Quorum::of(voters.len()).majority();
    let must_hand_over = view.policy.damaged.contains(&config.primary) && has_majority;
    voters.contains(&config.primary) && (voters.iter().all(is_ready) || must_hand_over)
}

/// Returns the responsive nodes outside the quorum that could complete it without the consent of its members.
pub(super) fn reinforcements(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> BTreeSet<NodeId> {
    match view.member_rule {
        MemberRule::DataNodes(members) if config.quorum().has_free_seat() => {
            let mut outside = &members.all - &config.quorum_members;
            outside.retain(|id| observation(view, *id).is_some());
            outside
        }
        MemberRule::DataNodes(_) | MemberRule::Voters(_) => BTreeSet::new(),
    }
}

/// Adds a node that has copied the data from `primary`, if too few members are left to acknowledge a commit. An
/// ordinary change of the members would wait for them.
pub(super) fn reinforce(view: &CoordinatorView<'_>, config: &ReplicationConfig, primary: NodeId) -> Option<Action> {
    let MemberRule::DataNodes(members) = view.member_rule else {
        return None;
    };
    let source = observation(view, primary).filter(|source| source.role == Role::Primary)?;
    let standbys = config.quorum_members.iter().filter_map(|id| observation(view, *id));
    let streaming = standbys.filter(|standby| standby.streaming).count();
    if streaming + 1 >= config.quorum().majority() {
        return None;
    }
    let ready = &wanted_members(view, config, members, source) & &reinforcements(view, config);
    Some(Action::Propose(DatabaseCommand::AddMember {
        epoch: view.database.last_epoch,
        node: *ready.first()?,
    }))
}
