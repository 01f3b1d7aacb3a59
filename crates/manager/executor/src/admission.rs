//! Limits the number of concurrent operations on this manager, and queues them fairly so that a busy execution does not
//! starve others.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use conclave_model::TenantName;
use conclave_types::ExecutionId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Fair queue of waiting and running operations, keyed by tenant `T` and execution `K`. It does no I/O: `W` is the
/// handle that wakes a waiter.
struct FairQueue<T, K, W> {
    limit: usize,
    running: HashMap<(T, K), usize>,
    /// Waiters by execution, in round-robin order.
    waiting: VecDeque<((T, K), VecDeque<W>)>,
}

impl<T: Eq + Hash + Clone, K: Eq + Hash + Clone, W> FairQueue<T, K, W> {
    fn new(limit: usize) -> Self {
        Self {
            limit: limit.max(1),
            running: HashMap::new(),
            waiting: VecDeque::new(),
        }
    }

    /// Returns the maximum number of slots for one execution. A quarter of the slots is always left for other
    /// executions.
    fn max_per_execution(&self) -> usize {
        (self.limit - self.limit / 4).max(1)
    }

    /// Returns the number of operations that a tenant may always run, even if other tenants hold all slots
    /// indefinitely.
    fn min_per_tenant(&self) -> usize {
        (self.limit / 4).max(1)
    }

    fn enqueue(&mut self, key: (T, K), waiter: W) {
        match self.waiting.iter_mut().find(|(other, _)| *other == key) {
            Some((_, waiters)) => waiters.push_back(waiter),
            None => self.waiting.push_back((key, VecDeque::from([waiter]))),
        }
    }

    /// Admits the next waiter if there is capacity. The tenant with the fewest running operations goes first, and its
    /// executions are served round-robin.
    fn admit_next(&mut self) -> Option<((T, K), W)> {
        let is_full = self.running.values().sum::<usize>() >= self.limit;
        let mut running_by_tenant: HashMap<&T, usize> = HashMap::new();
        for ((tenant, _), running) in &self.running {
            *running_by_tenant.entry(tenant).or_default() += running;
        }
        let keys = self.waiting.iter().map(|(key, _)| key).enumerate();
        let eligible = keys.filter(|(_, key)| {
            self.running
                .get(key)
                .is_none_or(|running| *running < self.max_per_execution())
        });
        let (at, (tenant, _)) = eligible.min_by_key(|(_, (tenant, _))| running_by_tenant.get(tenant))?;
        if is_full
            && running_by_tenant
                .get(tenant)
                .is_some_and(|running| *running >= self.min_per_tenant())
        {
            return None;
        }
        let (key, mut waiters) = self.waiting.remove(at)?;
        let waiter = waiters.pop_front()?;
        if !waiters.is_empty() {
            self.waiting.push_back((key.clone(), waiters));
        }
        *self.running.entry(key.clone()).or_default() += 1;
        Some((key, waiter))
    }

    /// Takes a slot if one is free, and no waiter could use it.
    fn try_admit(&mut self, key: &(T, K)) -> bool {
        let is_eligible = |key: &(T, K)| self.running.get(key).copied().unwrap_or(0) < self.max_per_execution();
        let is_full = self.running.values().sum::<usize>() >= self.limit;
        if is_full || !is_eligible(key) || self.waiting.iter().any(|(other, _)| is_eligible(other)) {
            return false;
        }
        *self.running.entry(key.clone()).or_default() += 1;
        true
    }

    fn release(&mut self, key: &(T, K)) {
        if let Some(running) = self.running.get_mut(key) {
            *running -= 1;
            if *running == 0 {
                self.running.remove(key);
            }
        }
    }
}

type OperationQueue = FairQueue<TenantName, ExecutionId, oneshot::Sender<Permit>>;

/// Concurrency limiter for operations. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Admission {
    queue: Arc<Mutex<OperationQueue>>,
}

/// Permit that is held while an operation runs.
pub(crate) struct Permit {
    admission: Admission,
    /// The tenant and execution that hold the permit, or `None` once it is released.
    holder: Option<(TenantName, ExecutionId)>,
}

impl Admission {
    /// Creates a limiter for `limit` concurrent operations.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            queue: Arc::new(Mutex::new(FairQueue::new(limit))),
        }
    }

    /// Waits for a permit.
    pub(crate) async fn acquire(&self, tenant: &TenantName, execution: ExecutionId) -> Permit {
        loop {
            let (sender, receiver) = oneshot::channel();
            self.lock().enqueue((tenant.clone(), execution), sender);
            self.admit();
            // A sender is dropped unused only if its receiver is gone, so this always receives a permit.
            if let Ok(permit) = receiver.await {
                return permit;
            }
        }
    }

    /// Returns a permit if one is available without waiting.
    pub(crate) fn try_acquire(&self, tenant: &TenantName, execution: ExecutionId) -> Option<Permit> {
        let holder = (tenant.clone(), execution);
        let is_admitted = self.lock().try_admit(&holder);
        is_admitted.then(|| Permit {
            admission: self.clone(),
            holder: Some(holder),
        })
    }

    /// Returns the numbers of running and waiting operations.
    pub(crate) fn load(&self) -> (usize, usize) {
        let queue = self.lock();
        (
            queue.running.values().sum(),
            queue.waiting.iter().map(|(_, waiters)| waiters.len()).sum(),
        )
    }

    fn lock(&self) -> MutexGuard<'_, OperationQueue> {
        self.queue.lock()
    }

    fn admit(&self) {
        loop {
            let Some((holder, waiter)) = self.lock().admit_next() else {
                return;
            };
            let permit = Permit {
                admission: self.clone(),
                holder: Some(holder),
            };
            // Dropping the unused permit would call `admit` recursively. A cancellation can abandon thousands of
            // waiters, which would overflow the stack.
            if let Err(mut unused) = waiter.send(permit)
                && let Some(holder) = unused.holder.take()
            {
                self.lock().release(&holder);
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(holder) = self.holder.take() {
            self.admission.lock().release(&holder);
            self.admission.admit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executions_are_served_round_robin_and_leave_slots_free() {
        let mut queue = FairQueue::new(4);
        let a = ("tenant", 'a');
        let b = ("tenant", 'b');
        (0..10).for_each(|n| queue.enqueue(a, n));
        let first: Vec<_> = std::iter::from_fn(|| queue.admit_next()).collect();
        assert_eq!(first, [(a, 0), (a, 1), (a, 2)], "a quarter of the slots stays free");
        queue.enqueue(b, 100);
        queue.enqueue(b, 101);
        assert_eq!(queue.admit_next(), Some((b, 100)));
        assert_eq!(queue.admit_next(), None);
        queue.release(&a);
        assert_eq!(queue.admit_next(), Some((a, 3)), "execution a has waited longer");
        queue.release(&a);
        assert_eq!(queue.admit_next(), Some((b, 101)));
    }

    #[test]
    fn a_tenant_does_not_wait_behind_the_many_executions_of_another() {
        let mut queue = FairQueue::new(4);
        (0..80).for_each(|execution| queue.enqueue(("busy", execution), ()));
        (0..80).for_each(|_| queue.enqueue(("modest", 100), ()));
        let tenants: Vec<_> = std::iter::from_fn(|| queue.admit_next())
            .map(|((tenant, _), ())| tenant)
            .collect();
        assert_eq!(tenants, ["busy", "modest", "busy", "modest"]);
    }

    #[test]
    fn a_tenant_runs_its_guarantee_while_others_hold_every_slot() {
        let mut queue = FairQueue::new(16);
        let mut start = |tenant| {
            (0..40).for_each(|execution| queue.enqueue((tenant, execution), ()));
            std::iter::from_fn(|| queue.admit_next()).count()
        };
        assert_eq!([start("sleeping"), start("second"), start("third")], [16, 4, 4]);
    }

    #[tokio::test]
    async fn abandoned_waiters_pass_their_permit_on() {
        let admission = Admission::new(1);
        let tenant = TenantName::from("tenant");
        let id = |n: u128| ExecutionId(uuid::Uuid::from_u128(n));
        let held = admission.acquire(&tenant, id(1)).await;
        for _ in 0..50_000 {
            let mut abandoned = Box::pin(admission.acquire(&tenant, id(2)));
            assert!(futures::poll!(&mut abandoned).is_pending());
        }
        let mut waiting = Box::pin(admission.acquire(&tenant, id(3)));
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(held);
        drop(waiting.await);
    }
}
