//! Keeping pages up to date takes an eighth of the time at most, however many are open. They take turns, and those that show work go first.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

const SHARE: u32 = 8;
/// The beats of open pages take time too: with so many, a quarter of that is left for making them.
const MANY: u32 = 200;
/// Quiet time that is made up for: a few pages never wait.
const SAVED: Duration = Duration::from_secs(5);
/// A page that takes longer mostly waits for something, and holds up no other.
const TURN_MAX: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct Budget {
    /// Until when time has been spent.
    spent: Arc<Mutex<Instant>>,
    /// All pages that show no work have one place in the queue between them.
    resting: Arc<Mutex<()>>,
}

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            spent: Arc::new(Mutex::new(Instant::now())),
            resting: Arc::default(),
        }
    }

    /// Makes one of so many `open` pages, when it has its turn.
    pub(crate) async fn spend<T>(&self, open: usize, shows_work: bool, work: impl Future<Output = T>) -> T {
        let place = if shows_work {
            None
        } else {
            Some(self.resting.lock().await)
        };
        let (mut spent, mut work) = (self.spent.lock().await, Box::pin(work));
        tokio::time::sleep(spent.saturating_duration_since(Instant::now() + SAVED)).await;
        let began = Instant::now();
        let done = tokio::time::timeout(TURN_MAX, &mut work).await;
        let share = SHARE + 3 * SHARE * u32::try_from(open).unwrap_or(MANY).min(MANY) / MANY;
        *spent = began.max(*spent) + began.elapsed().min(TURN_MAX) * share;
        drop((spent, place));
        match done {
            Ok(done) => done,
            Err(_longer) => work.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn a_page_that_shows_work_waits_for_one_of_the_others() {
        let (budget, order) = (Budget::new(), RefCell::new(Vec::new()));
        let page = async |number| {
            tokio::task::yield_now().await;
            order.borrow_mut().push(number);
        };
        futures::future::join_all((0..5).map(|number| budget.spend(5, number == 4, page(number)))).await;
        assert_eq!(order.into_inner(), [0, 4, 1, 2, 3]);
    }
}
