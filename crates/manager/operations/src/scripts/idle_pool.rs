//! Keeps idle script supervisors for reuse, and drops those that no script has needed for a while.

use std::sync::{Arc, Weak};
use std::time::Duration;

use conclave_runtime::Tasks;
use parking_lot::Mutex;
use tokio::time::Instant;

const CAPACITY: usize = 32;

pub(super) struct IdlePool<T> {
    state: Arc<Mutex<State<T>>>,
    idle_timeout: Duration,
    tasks: Tasks,
}

struct State<T> {
    /// The items with their expiry times, in that order.
    items: Vec<(Instant, T)>,
    has_expiry_task: bool,
}

impl<T> std::fmt::Debug for IdlePool<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdlePool").finish_non_exhaustive()
    }
}

impl<T: Send + 'static> IdlePool<T> {
    pub(super) fn new(idle_timeout: Duration) -> Self {
        let state = State {
            items: Vec::new(),
            has_expiry_task: false,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            idle_timeout,
            tasks: Tasks::new("script supervisors"),
        }
    }

    /// Takes the most recently used item that matches, so that the surplus ones expire.
    pub(super) fn take(&self, matches: impl Fn(&T) -> bool) -> Option<T> {
        let mut state = self.state.lock();
        let index = state.items.iter().rposition(|(_, item)| matches(item))?;
        Some(state.items.remove(index).1)
    }

    pub(super) fn put(&self, item: T) {
        let mut state = self.state.lock();
        if state.items.len() == CAPACITY {
            state.items.remove(0);
        }
        state.items.push((Instant::now() + self.idle_timeout, item));
        if !state.has_expiry_task {
            state.has_expiry_task = true;
            self.tasks
                .spawn("idle script supervisors", expire(Arc::downgrade(&self.state)));
        }
    }
}

async fn expire<T>(state: Weak<Mutex<State<T>>>) {
    while let Some(next_expiry) = drop_expired(&state) {
        tokio::time::sleep_until(next_expiry).await;
    }
}

/// Returns the next expiry time, unless the pool is empty or was dropped.
fn drop_expired<T>(state: &Weak<Mutex<State<T>>>) -> Option<Instant> {
    let state = state.upgrade()?;
    let mut state = state.lock();
    let now = Instant::now();
    state.items.retain(|(expiry, _)| *expiry > now);
    state.has_expiry_task = !state.items.is_empty();
    state.items.first().map(|(expiry, _)| *expiry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_idle_item_is_reused_and_later_dropped() {
        let pool = IdlePool::new(Duration::from_millis(10));
        for _ in 0..2 {
            let (item, dropped) = tokio::sync::oneshot::channel::<()>();
            pool.put(item);
            assert!(pool.take(|_| false).is_none());
            pool.put(pool.take(|_| true).unwrap());
            dropped.await.unwrap_err();
            assert!(pool.take(|_| true).is_none());
        }
    }
}
