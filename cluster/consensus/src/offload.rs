//! Runs blocking storage work outside the async runtime.

use std::io;

use tokio::sync::oneshot;

/// Where blocking storage work runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offload {
    /// On a dedicated thread, never on a runtime worker.
    Threads,
    /// In the calling task. The simulated disk does not block, and threads would make a simulation nondeterministic.
    #[cfg(test)]
    Inline,
}

impl Offload {
    /// Runs `work` and returns its result.
    pub(crate) async fn run<T, F>(self, name: &str, work: F) -> io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> io::Result<T> + Send + 'static,
    {
        match self {
            #[cfg(test)]
            Self::Inline => work(),
            Self::Threads => {
                let (done, outcome) = oneshot::channel();
                std::thread::Builder::new().name(name.into()).spawn(move || {
                    // The receiver is gone if the node is shutting down.
                    let _stopping = done.send(work());
                })?;
                outcome
                    .await
                    .map_err(|_| io::Error::other("the worker thread panicked"))?
            }
        }
    }
}
