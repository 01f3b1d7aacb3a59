//! Decides what the claim in a target means for this cluster. This module does no I/O.

use conclave_cluster_state::backup::{Unclaimed, consent_to_discard};
use conclave_cluster_state::settings::{CLAIM_EPOCH, FORMER_INCARNATIONS, RESTORE_HOLD, SettingError, UNCLAIMED};
use conclave_cluster_state::{ClusterState, Command};
use conclave_consensus::is_former_incarnation;
use conclave_types::Feature;

use crate::claim::{Claim, cluster_id};
use crate::unfinished_owner;

/// Returns whether the cluster has seen a later claim, which this target has missed.
fn is_outdated(claim: &Claim, state: &ClusterState) -> bool {
    // Version 0.6 writes claims without an epoch.
    state.supports(Feature::ExtendedBackups) && claim.epoch < state.setting_or_default(&CLAIM_EPOCH)
}

/// Returns the claim that this cluster, whose name is `owner`, must write in place of the stored one. That one is
/// outdated, or has a name from before a recovery. The cluster that it names then finds that it is superseded.
pub(crate) fn inherit(state: &ClusterState, claim: &Claim, owner: &str) -> Option<Claim> {
    let unfinished = claim.owner.strip_suffix(&unfinished_owner(""));
    let known_epoch = state.setting_or_default(&CLAIM_EPOCH);
    let is_same_cluster = cluster_id(&claim.owner) == cluster_id(owner);
    let epoch = if is_same_cluster && is_outdated(claim, state) && !state.is_copy() {
        known_epoch
    } else if is_former_incarnation(state, unfinished.unwrap_or(&claim.owner)) && !is_outdated(claim, state) {
        claim.next_epoch().max(known_epoch)
    } else {
        return None;
    };
    Some(Claim {
        owner: unfinished.map_or_else(|| owner.to_owned(), |_| unfinished_owner(owner)),
        epoch,
        is_explicit: claim.is_explicit || !state.is_copy(),
        ..claim.clone()
    })
}

/// Returns the commands with which the cluster state follows the claim in a target, in their order.
pub(crate) fn commands(state: &ClusterState, claim: &Claim, owner: &str) -> Result<Vec<Command>, SettingError> {
    let mut commands = Vec::new();
    if is_outdated(claim, state) || cluster_id(&claim.owner) != cluster_id(owner) {
        return Ok(commands);
    }
    // The epoch comes first, so that the other target's claim cannot undo the commands below.
    if claim.epoch > state.setting_or_default(&CLAIM_EPOCH) {
        commands.push(CLAIM_EPOCH.put(&claim.epoch));
    }
    if claim.owner == owner {
        let hold = state.setting(&RESTORE_HOLD)?;
        let ends_hold = hold.is_some_and(|hold| claim.released_hold == Some(hold.id));
        let ends_copy = state.is_copy() && (claim.is_explicit || ends_hold);
        if ends_copy || ends_hold && state.is_reverted() {
            commands.extend(consent_to_discard());
        }
        commands.extend(ends_copy.then(|| UNCLAIMED.clear()));
        commands.extend(ends_hold.then(|| RESTORE_HOLD.clear()));
        // From now on, a claim under a former name is an operator's decision for the other nodes.
        let former_names = state.setting(&FORMER_INCARNATIONS)?;
        commands.extend(former_names.map(|_| FORMER_INCARNATIONS.clear()));
    } else if supersedes(claim, state, owner) {
        commands.push(UNCLAIMED.put(&Unclaimed::Superseded));
    }
    Ok(commands)
}

/// Returns whether `claim` shows that a copy has taken the place of this cluster, whose name is `owner`.
pub(crate) fn supersedes(claim: &Claim, state: &ClusterState, owner: &str) -> bool {
    let is_own = claim.owner == owner || claim.owner == unfinished_owner(owner);
    let is_inherited = inherit(state, claim, owner).is_some();
    let is_from_copy = cluster_id(&claim.owner) == cluster_id(owner) && !is_own && !is_inherited;
    // Version 0.5 marked a copy only with its hold. One that it has released may be serving users.
    let is_decisive = claim.is_explicit || state.is_held();
    is_from_copy && is_decisive && !state.is_copy()
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::settings::CLUSTER_VERSION;
    use conclave_cluster_state::{NodePorts, Proposal, RequestId, Response};

    use super::*;

    const OLD_SITE: &str = "cluster/old";
    const NEW_SITE: &str = "cluster/new";

    fn apply(state: &mut ClusterState, command: Command) {
        let request = RequestId(uuid::Uuid::new_v4());
        let proposal = Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command);
        let response = state.apply(1, proposal);
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    }

    fn site(unclaimed: Option<Unclaimed>) -> ClusterState {
        let mut state = ClusterState::default();
        let version = CLUSTER_VERSION.entry(&conclave_types::CLUSTER_VERSION);
        let bootstrap = Command::Bootstrap {
            cluster_id: "cluster".into(),
            ca_certificate: String::new(),
            sealed_ca_key: Vec::new(),
            node_name: "node1".into(),
            address: "192.0.2.1".into(),
            ports: NodePorts::default(),
            settings: [version, CLAIM_EPOCH.entry(&1)].into_iter().collect(),
        };
        apply(&mut state, bootstrap);
        if let Some(reason) = unclaimed {
            apply(&mut state, UNCLAIMED.put(&reason));
        }
        state
    }

    fn claim(owner: &str, epoch: i64) -> Claim {
        Claim {
            owner: owner.into(),
            epoch,
            is_explicit: true,
            ..Claim::default()
        }
    }

    fn check(state: &mut ClusterState, owner: &str, claim: &mut Claim) {
        if let Some(inherited) = inherit(state, claim, owner) {
            *claim = inherited;
        }
        for command in commands(state, claim, owner).unwrap() {
            apply(state, command);
        }
    }

    #[test]
    fn a_takeover_of_one_target_wins_in_every_order_of_checks() {
        const STEPS: u32 = 5;
        for order in 0..4_usize.pow(STEPS) {
            let mut targets = [claim(OLD_SITE, 1), claim(NEW_SITE, 2)];
            let mut sites = [site(None), site(Some(Unclaimed::Restored))];
            let names = [OLD_SITE, NEW_SITE];
            let mut has_settled = [false; 2];
            let chosen = (0..STEPS).map(|step| order / 4_usize.pow(step) % 4);
            for step in chosen.chain([3, 2, 1, 0]) {
                let (site, target) = (step / 2, step % 2);
                has_settled[site] |= targets[target].epoch == 2;
                check(&mut sites[site], names[site], &mut targets[target]);
                if has_settled[site] {
                    assert_eq!(sites[site].is_copy(), names[site] == OLD_SITE, "order {order}");
                }
            }
            assert_eq!(targets, [claim(NEW_SITE, 2), claim(NEW_SITE, 2)], "order {order}");
        }
    }

    #[test]
    fn a_copy_takes_no_target_and_nobody_takes_another_clusters() {
        assert_eq!(
            inherit(&site(Some(Unclaimed::Restored)), &claim(OLD_SITE, 0), NEW_SITE),
            None
        );
        assert_eq!(inherit(&site(None), &claim("other/old", 0), NEW_SITE), None);
    }
}
