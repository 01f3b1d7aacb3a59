//! Keeping pages up to date takes a tenth of the time, however many are open. They take turns.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

const SHARE: u32 = 10;
/// Quiet time that is made up for: a few pages never wait.
const SAVED: Duration = Duration::from_secs(5);
/// A page that takes longer mostly waits for something, and holds up no other.
const TURN_MAX: Duration = Duration::from_millis(250);

/// Until when time has been spent.
#[derive(Clone)]
pub(crate) struct Budget(Arc<Mutex<Instant>>);

impl Budget {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) async fn spend<T>(&self, work: impl Future<Output = T>) -> T {
        let (mut spent, mut work) = (self.0.lock().await, Box::pin(work));
        tokio::time::sleep(spent.saturating_duration_since(Instant::now() + SAVED)).await;
        let began = Instant::now();
        let done = tokio::time::timeout(TURN_MAX, &mut work).await;
        *spent = began.max(*spent) + began.elapsed().min(TURN_MAX) * SHARE;
        drop(spent);
        match done {
            Ok(done) => done,
            Err(_longer) => work.await,
        }
    }
}
