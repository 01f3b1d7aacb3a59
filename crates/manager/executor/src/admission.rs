//! How many operations run at once on this manager, and whose turn it is: a busy execution does not keep others waiting.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use conclave_types::ExecutionId;
use tokio::sync::oneshot;

/// Who waits and who runs, by tenant `T` and execution `K`. Pure: `W` is whatever wakes a waiter.
struct Turns<T, K, W> {
    limit: usize,
    running: HashMap<(T, K), usize>,
    /// In the order of the turns.
    waiting: VecDeque<((T, K), VecDeque<W>)>,
}

impl<T: Eq + Hash + Clone, K: Eq + Hash + Clone, W> Turns<T, K, W> {
    fn new(limit: usize) -> Self {
        Self {
            limit: limit.max(1),
            running: HashMap::new(),
            waiting: VecDeque::new(),
        }
    }

    /// A quarter is always left for others.
    fn share(&self) -> usize {
        (self.limit - self.limit / 4).max(1)
    }

    fn wait(&mut self, key: (T, K), waiter: W) {
        match self.waiting.iter_mut().find(|(other, _)| *other == key) {
            Some((_, waiters)) => waiters.push_back(waiter),
            None => self.waiting.push_back((key, VecDeque::from([waiter]))),
        }
    }

    /// The next one to run, if there is room: of the tenant that runs least, and of its executions one after the other.
    fn next(&mut self) -> Option<((T, K), W)> {
        if self.running.values().sum::<usize>() >= self.limit {
            return None;
        }
        let mut of_tenants: HashMap<&T, usize> = HashMap::new();
        for ((tenant, _), running) in &self.running {
            *of_tenants.entry(tenant).or_default() += running;
        }
        let keys = self.waiting.iter().map(|(key, _)| key).enumerate();
        let with_room = keys.filter(|(_, key)| self.running.get(key).is_none_or(|running| *running < self.share()));
        let (at, _) = with_room.min_by_key(|(_, (tenant, _))| of_tenants.get(tenant))?;
        let (key, mut waiters) = self.waiting.remove(at)?;
        let waiter = waiters.pop_front()?;
        if !waiters.is_empty() {
            self.waiting.push_back((key.clone(), waiters));
        }
        *self.running.entry(key.clone()).or_default() += 1;
        Some((key, waiter))
    }

    fn end(&mut self, key: &(T, K)) {
        if let Some(running) = self.running.get_mut(key) {
            *running -= 1;
            if *running == 0 {
                self.running.remove(key);
            }
        }
    }
}

type OperationTurns = Turns<String, ExecutionId, oneshot::Sender<Permit>>;

/// Lets operations run. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Admission {
    turns: Arc<Mutex<OperationTurns>>,
}

/// Held while an operation runs.
pub(crate) struct Permit {
    admission: Admission,
    /// Until it is given back.
    holder: Option<(String, ExecutionId)>,
}

impl Admission {
    /// At most `limit` operations at once.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            turns: Arc::new(Mutex::new(Turns::new(limit))),
        }
    }

    /// Waits for a turn.
    pub(crate) async fn enter(&self, tenant: &str, execution: ExecutionId) -> Permit {
        loop {
            let (sender, receiver) = oneshot::channel();
            self.lock().wait((tenant.to_owned(), execution), sender);
            self.admit();
            // Every sender is answered: it is dropped by nobody but a receiver's end.
            if let Ok(permit) = receiver.await {
                return permit;
            }
        }
    }

    /// How many operations run, and how many wait for their turn.
    pub(crate) fn load(&self) -> (usize, usize) {
        let turns = self.lock();
        (
            turns.running.values().sum(),
            turns.waiting.iter().map(|(_, waiters)| waiters.len()).sum(),
        )
    }

    fn lock(&self) -> MutexGuard<'_, OperationTurns> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(&self) {
        loop {
            let Some((holder, waiter)) = self.lock().next() else {
                return;
            };
            let permit = Permit {
                admission: self.clone(),
                holder: Some(holder),
            };
            // Not by dropping it, which admits the next: thousands give up at a cancel, and the stack is not as deep.
            if let Err(mut unwanted) = waiter.send(permit)
                && let Some(holder) = unwanted.holder.take()
            {
                self.lock().end(&holder);
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(holder) = self.holder.take() {
            self.admission.lock().end(&holder);
            self.admission.admit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_go_round_and_leave_room() {
        let (mut turns, a, b) = (Turns::new(4), ("tenant", 'a'), ("tenant", 'b'));
        (0..10).for_each(|n| turns.wait(a, n));
        let first: Vec<_> = std::iter::from_fn(|| turns.next()).collect();
        assert_eq!(first, [(a, 0), (a, 1), (a, 2)], "a quarter is left");
        turns.wait(b, 100);
        turns.wait(b, 101);
        assert_eq!(turns.next(), Some((b, 100)));
        assert_eq!(turns.next(), None);
        turns.end(&a);
        assert_eq!(turns.next(), Some((a, 3)), "it has waited longer");
        turns.end(&a);
        assert_eq!(turns.next(), Some((b, 101)));
    }

    #[test]
    fn a_tenant_does_not_wait_behind_the_many_executions_of_another() {
        let mut turns = Turns::new(4);
        (0..80).for_each(|execution| turns.wait(("busy", execution), ()));
        (0..80).for_each(|_| turns.wait(("modest", 100), ()));
        let tenants: Vec<_> = std::iter::from_fn(|| turns.next())
            .map(|((tenant, _), ())| tenant)
            .collect();
        assert_eq!(tenants, ["busy", "modest", "busy", "modest"]);
    }

    #[tokio::test]
    async fn whoever_gives_up_leaves_its_turn_to_the_next() {
        let admission = Admission::new(1);
        let id = |n: u128| ExecutionId(uuid::Uuid::from_u128(n));
        let held = admission.enter("tenant", id(1)).await;
        for _ in 0..50_000 {
            let mut impatient = Box::pin(admission.enter("tenant", id(2)));
            assert!(futures::poll!(&mut impatient).is_pending());
        }
        let mut patient = Box::pin(admission.enter("tenant", id(3)));
        assert!(futures::poll!(&mut patient).is_pending());
        drop(held);
        drop(patient.await);
    }
}
