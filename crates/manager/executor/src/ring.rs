//! Which manager an execution belongs to.

use conclave_store::FreeExecution;
use conclave_types::ExecutionId;
use hashring::HashRing;

/// The ring has no virtual nodes of its own: each manager stands on it this often, so that shares are even.
const PLACES: u32 = 128;

/// Whether `me`, which does not run it, is to claim an execution. What it owns already comes from an earlier process of its name, or
/// from a claim whose answer was lost: to all others it is in good hands.
pub(crate) fn is_for(free: &FreeExecution, me: &str, live: &[String]) -> bool {
    free.owner.as_deref() == Some(me) || is_mine(free.id, me, live)
}

/// Whether `me` is the ring's choice for `id` among `live`.
fn is_mine(id: ExecutionId, me: &str, live: &[String]) -> bool {
    Ring::of(live).first(&id.0.as_u128()) == Some(me)
}

/// Shares things out among managers. When one leaves, only its own move.
pub struct Ring<'m>(HashRing<(&'m str, u32)>);

impl<'m> Ring<'m> {
    /// That of these managers.
    pub fn of(managers: impl IntoIterator<Item = &'m String>) -> Self {
        let mut ring = HashRing::new();
        ring.batch_add(
            managers
                .into_iter()
                .flat_map(|name| (0..PLACES).map(|place| (name.as_str(), place)))
                .collect(),
        );
        Self(ring)
    }

    /// Whose something is; nobody's when there are no managers.
    pub fn first(&self, key: &impl std::hash::Hash) -> Option<&'m str> {
        self.0.get(key).map(|(manager, _)| *manager)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn every_execution_has_one_home_and_shares_are_even() {
        let live: Vec<String> = (1..=3).map(|n| format!("node{n}")).collect();
        let mut shares = [0; 3];
        for n in 0..3000u128 {
            let id = ExecutionId(Uuid::from_u128(n * 7919));
            let homes: Vec<usize> = (0..3).filter(|index| is_mine(id, &live[*index], &live)).collect();
            assert_eq!(homes.len(), 1);
            shares[homes[0]] += 1;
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
                    !is_mine(id, me, &three) || is_mine(id, me, &two),
                    "a live manager keeps its own"
                );
            }
        }
    }

    #[test]
    fn whoever_claimed_an_execution_without_knowing_takes_it_up() {
        let live: Vec<String> = (1..=3).map(|n| format!("node{n}")).collect();
        for n in 0..20u128 {
            let mut free = FreeExecution {
                id: ExecutionId(Uuid::from_u128(n * 7919)),
                owner_epoch: 1,
                owner: Some("node2".into()),
            };
            assert!(is_for(&free, "node2", &live));
            free.owner = Some("node4".into());
            assert_eq!(live.iter().filter(|me| is_for(&free, me, &live)).count(), 1);
        }
    }
}
