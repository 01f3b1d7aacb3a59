//! The shutdown signal for tasks.

use tokio_util::sync::CancellationToken;

/// The sending side of a shutdown signal.
#[derive(Debug, Clone, Default)]
pub struct ShutdownTrigger {
    token: CancellationToken,
}

impl ShutdownTrigger {
    /// Creates a trigger that has not fired.
    pub fn new() -> Self {
        Self::default()
    }

    /// Signals shutdown to every [`Shutdown`] created from this trigger. It is idempotent.
    pub fn fire(&self) {
        self.token.cancel();
    }

    /// Returns a receiver for the signal.
    pub fn signal(&self) -> Shutdown {
        Shutdown {
            token: self.token.clone(),
        }
    }
}

/// The receiving side of a shutdown signal. It is cheap to clone, and every task gets one.
#[derive(Debug, Clone)]
pub struct Shutdown {
    token: CancellationToken,
}

impl Shutdown {
    /// Returns a signal that never fires, for tests and one-shot commands.
    pub fn never() -> Self {
        Self {
            token: CancellationToken::new(),
        }
    }

    /// Waits until shutdown is requested. It is cancellation-safe.
    pub async fn requested(&self) {
        self.token.cancelled().await;
    }

    /// Returns whether shutdown has been requested.
    pub fn is_requested(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Returns a trigger that fires with this signal, and can also be fired independently.
    pub fn child(&self) -> ShutdownTrigger {
        ShutdownTrigger {
            token: self.token.child_token(),
        }
    }

    /// Runs `work` until it completes. If shutdown is requested first, drops `work` and returns `None`.
    pub async fn run_until<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.requested() => None,
            output = work => Some(output),
        }
    }

    /// Sleeps for `duration`. Returns `false` if shutdown is requested first.
    pub async fn sleep(&self, duration: std::time::Duration) -> bool {
        self.run_until(tokio::time::sleep(duration)).await.is_some()
    }
}
