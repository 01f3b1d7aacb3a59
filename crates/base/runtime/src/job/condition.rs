//! The conditions under which a job runs.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

/// A fact that can change, such as "this node is the leader".
pub struct Condition(Box<dyn Source>);

impl Condition {
    /// Holds while the channel's value satisfies `predicate`.
    pub fn watch<T>(receiver: watch::Receiver<T>, predicate: impl Fn(&T) -> bool + Send + 'static) -> Self
    where
        T: Send + Sync + 'static,
    {
        Self(Box::new(Watched { receiver, predicate }))
    }

    /// Holds while `predicate` returns `true`. It is for facts that have no channel.
    pub fn poll(interval: Duration, predicate: impl Fn() -> bool + Send + 'static) -> Self {
        Self(Box::new(Polled { interval, predicate }))
    }

    /// Returns whether the condition holds now.
    pub fn holds(&mut self) -> bool {
        self.0.holds()
    }
}

pub(super) fn all_hold(conditions: &mut [Condition]) -> bool {
    conditions.iter_mut().all(Condition::holds)
}

/// Waits until all conditions hold at the same time.
pub(super) async fn until_all_hold(conditions: &mut [Condition]) {
    while let Some(unmet) = conditions.iter_mut().position(|condition| !condition.holds()) {
        conditions[unmet].0.changed().await;
    }
}

/// Waits until one of the conditions does not hold.
pub(super) async fn until_one_fails(conditions: &mut [Condition]) {
    if conditions.is_empty() {
        return std::future::pending().await;
    }
    while all_hold(conditions) {
        let changes = conditions.iter_mut().map(|condition| condition.0.changed());
        futures::future::select_all(changes).await;
    }
}

trait Source: Send {
    fn holds(&mut self) -> bool;

    /// Resolves when the result of [`Self::holds`] may have changed.
    fn changed(&mut self) -> BoxFuture<'_, ()>;
}

struct Watched<T, P> {
    receiver: watch::Receiver<T>,
    predicate: P,
}

impl<T: Send + Sync, P: Fn(&T) -> bool + Send> Source for Watched<T, P> {
    fn holds(&mut self) -> bool {
        (self.predicate)(&self.receiver.borrow_and_update())
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        super::changed(&mut self.receiver).boxed()
    }
}

struct Polled<P> {
    interval: Duration,
    predicate: P,
}

impl<P: Fn() -> bool + Send> Source for Polled<P> {
    fn holds(&mut self) -> bool {
        (self.predicate)()
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        tokio::time::sleep(self.interval).boxed()
    }
}
