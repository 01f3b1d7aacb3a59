//! Admission control for clients of this node's server during a switchover or planned restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use tokio::sync::watch;

/// Counts the clients that connect through the network layer. The server's own statistics omit clients that are still
/// logging in.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    admitted: AtomicI64,
    closing: watch::Sender<bool>,
}

/// Guard for an admitted client. Dropping it decrements the count.
#[derive(Debug)]
pub(crate) struct Admitted {
    inner: Arc<Inner>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.inner.admitted.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Admission {
    /// Admits a client, unless the server is about to close. A rejected client retries shortly, on this node or on the
    /// new primary.
    pub(crate) fn admit(&self) -> Option<Admitted> {
        // The count is incremented before the check, so a caller that sets `closing` and then reads zero knows that no
        // client is connected.
        self.inner.admitted.fetch_add(1, Ordering::SeqCst);
        let admitted = Admitted {
            inner: Arc::clone(&self.inner),
        };
        (!*self.inner.closing.borrow()).then_some(admitted)
    }

    /// Stops or resumes admitting clients.
    pub(crate) fn set_closing(&self, closing: bool) {
        let changed = |old: &mut bool| std::mem::replace(old, closing) != closing;
        self.inner.closing.send_if_modified(changed);
    }

    /// Returns a channel that is `true` while no clients are admitted. Connected clients are then disconnected as soon
    /// as they are idle.
    pub(crate) fn closing(&self) -> watch::Receiver<bool> {
        self.inner.closing.subscribe()
    }

    /// Returns the number of admitted clients.
    pub(crate) fn admitted(&self) -> i64 {
        self.inner.admitted.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_clients_and_rejects_new_ones_while_closing() {
        let admission = Admission::default();
        let first = admission.admit();
        assert!(first.is_some());
        admission.set_closing(true);
        assert!(admission.admit().is_none());
        assert_eq!(admission.admitted(), 1);
        drop(first);
        assert_eq!(admission.admitted(), 0);
        admission.set_closing(false);
        assert!(admission.admit().is_some());
    }
}
