//! Assigns executions to managers by consistent hashing.

use conclave_attempts::claimant;
use conclave_store::ClaimableExecution;
use hashring::HashRing;

/// Number of virtual nodes per manager, which evens out the shares. `HashRing` has no virtual nodes built in.
const VIRTUAL_NODES: u32 = 128;

/// Returns whether manager `me` should claim an execution that it is not running. `ring` is that of the `live`
/// managers.
///
/// The execution may already name `me` as its owner, after a restart or after a claim whose response was lost. In that
/// case `me` must claim it, because the other managers assume that it is running.
pub(crate) fn should_claim(free: &ClaimableExecution, me: &str, live: &[String], ring: &Ring<'_>) -> bool {
    let assigned = ring.owner_of(&free.id.0.as_u128());
    free.owner.as_deref() == Some(me) || claimant(free.holder.as_deref(), assigned, live) == Some(me)
}

/// Consistent hash ring of managers. When a manager leaves, only its own keys move.
pub struct Ring<'m>(HashRing<(&'m str, u32)>);

impl<'m> Ring<'m> {
    /// Builds the ring for these managers.
    pub fn of(managers: impl IntoIterator<Item = &'m String>) -> Self {
        let mut ring = HashRing::new();
        ring.batch_add(
            managers
                .into_iter()
                .flat_map(|name| (0..VIRTUAL_NODES).map(|replica| (name.as_str(), replica)))
                .collect(),
        );
        Self(ring)
    }

    /// Returns the manager for a key, or `None` if there are no managers.
    pub fn owner_of(&self, key: &impl std::hash::Hash) -> Option<&'m str> {
        self.0.get(key).map(|(manager, _)| *manager)
    }
}

#[cfg(test)]
mod tests {
    use conclave_types::ExecutionId;
    use uuid::Uuid;

    use super::*;

    fn is_assigned_to(id: ExecutionId, me: &str, live: &[String]) -> bool {
        should_claim(
            &ClaimableExecution {
                id,
                tenant: "tenant".into(),
                owner_epoch: 0,
                owner: None,
                holder: None,
            },
            me,
            live,
            &Ring::of(live),
        )
    }

    #[test]
    fn every_execution_has_one_owner_and_shares_are_even() {
        let live: Vec<String> = (1..=3).map(|n| format!("node{n}")).collect();
        let mut shares = [0; 3];
        for n in 0..3000u128 {
            let id = ExecutionId(Uuid::from_u128(n * 7919));
            let owners: Vec<usize> = (0..3)
                .filter(|index| is_assigned_to(id, &live[*index], &live))
                .collect();
            assert_eq!(owners.len(), 1);
            shares[owners[0]] += 1;
        }
        assert!(shares.iter().all(|share| (600..1500).contains(share)), "{shares:?}");
    }

    #[test]
    fn only_the_executions_of_a_dead_manager_move() {
        let three: Vec<String> = (1..=3).map(|n| format!("node{n}")).collect();
        let two = three[..2].to_vec();
        for n in 0..500u128 {
            let id = ExecutionId(Uuid::from_u128(n * 104_729));
            for me in &two {
                assert!(
                    !is_assigned_to(id, me, &three) || is_assigned_to(id, me, &two),
                    "a live manager keeps its executions"
                );
            }
        }
    }

    #[test]
    fn manager_reclaims_execution_after_a_lost_claim_response() {
        let live: Vec<String> = (1..=3).map(|n| format!("node{n}")).collect();
        let ring = Ring::of(&live);
        for n in 0..20u128 {
            let mut free = ClaimableExecution {
                id: ExecutionId(Uuid::from_u128(n * 7919)),
                tenant: "tenant".into(),
                owner_epoch: 1,
                owner: Some("node2".into()),
                holder: None,
            };
            assert!(should_claim(&free, "node2", &live, &ring));
            free.owner = Some("node4".into());
            assert_eq!(
                live.iter().filter(|me| should_claim(&free, me, &live, &ring)).count(),
                1
            );
        }
    }
}
