//! Rate limit for live updates. Re-rendering takes at most an eighth of the time, however many pages are open. Pages
//! are rendered one at a time, and pages that show work in progress have priority.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

const COST_FACTOR: u32 = 8;
/// Number of open pages at which the rendering budget has shrunk to a quarter, because their heartbeats also take time.
const HIGH_LOAD_PAGES: u32 = 200;
/// Burst allowance, so that a small number of pages never has to wait.
const BURST_ALLOWANCE: Duration = Duration::from_secs(5);
/// Maximum time for which one render blocks the queue. A slower render is mostly waiting for I/O, so it continues
/// concurrently.
const MAX_TIME_SLICE: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct RenderBudget {
    /// The time up to which the budget has been used.
    spent_until: Arc<Mutex<Instant>>,
    /// Lock that lets only one idle page wait in the queue at a time.
    idle_queue: Arc<Mutex<()>>,
}

impl RenderBudget {
    pub(crate) fn new() -> Self {
        Self {
            spent_until: Arc::new(Mutex::new(Instant::now())),
            idle_queue: Arc::default(),
        }
    }

    /// Waits for budget and then runs `work`, which renders one page. `open` is the number of open pages.
    pub(crate) async fn spend<T>(&self, open: usize, is_active: bool, work: impl Future<Output = T>) -> T {
        let idle_guard = if is_active {
            None
        } else {
            Some(self.idle_queue.lock().await)
        };
        let mut spent_until = self.spent_until.lock().await;
        let mut work = Box::pin(work);
        tokio::time::sleep(spent_until.saturating_duration_since(Instant::now() + BURST_ALLOWANCE)).await;
        let started = Instant::now();
        let result = tokio::time::timeout(MAX_TIME_SLICE, &mut work).await;
        let cost_factor = COST_FACTOR
            + 3 * COST_FACTOR * u32::try_from(open).unwrap_or(HIGH_LOAD_PAGES).min(HIGH_LOAD_PAGES) / HIGH_LOAD_PAGES;
        *spent_until = started.max(*spent_until) + started.elapsed().min(MAX_TIME_SLICE) * cost_factor;
        drop((spent_until, idle_guard));
        match result {
            Ok(result) => result,
            Err(_longer) => work.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn active_page_waits_for_at_most_one_idle_page() {
        let budget = RenderBudget::new();
        let order = RefCell::new(Vec::new());
        let page = async |number| {
            tokio::task::yield_now().await;
            order.borrow_mut().push(number);
        };
        futures::future::join_all((0..5).map(|number| budget.spend(5, number == 4, page(number)))).await;
        assert_eq!(order.into_inner(), [0, 4, 1, 2, 3]);
    }
}
