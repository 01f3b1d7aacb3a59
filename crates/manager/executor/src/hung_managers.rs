//! Releases the database locks of managers that have stopped responding.
//!
//! The kernel keeps the connections of a hung process alive, so PostgreSQL would hold its row locks forever.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::handle::Executor;
use crate::owners::TAKEOVER_GRACE_PERIOD;

/// A statement of a hung manager may still be running, so the check is repeated, at last with this interval.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

impl Executor {
    /// Runs until the list of live managers is closed.
    pub(crate) async fn end_hung_transactions(&self) {
        let mut live = self.inner.options.live.clone();
        let mut known: Vec<String> = Vec::new();
        let mut absent_since: HashMap<String, Instant> = HashMap::new();
        loop {
            let names = live.borrow_and_update().clone();
            // A manager without a leader does not know which others are alive.
            let mut pause = Duration::MAX;
            if !names.is_empty() {
                absent_since.extend(known.drain(..).map(|name| (name, Instant::now())));
                absent_since.retain(|name, _| !names.contains(name));
                known = names;
                self.terminate_sessions(&absent_since).await;
                if let Some(latest) = absent_since.values().max() {
                    pause = (latest.elapsed() / 2)
                        .min(MAX_INTERVAL)
                        .max(TAKEOVER_GRACE_PERIOD.get());
                }
            }
            if let Ok(Err(_closed)) = tokio::time::timeout(pause, live.changed()).await {
                return;
            }
        }
    }

    async fn terminate_sessions(&self, absent_since: &HashMap<String, Instant>) {
        let overdue = absent_since
            .iter()
            .filter(|(_, since)| since.elapsed() >= TAKEOVER_GRACE_PERIOD.get());
        let managers: Vec<String> = overdue.map(|(name, _)| name.clone()).collect();
        if managers.is_empty() {
            return;
        }
        match tokio::time::timeout(self.store().timeout(), self.store().sessions_terminate(&managers)).await {
            Ok(Ok(0)) => {}
            Ok(Ok(sessions)) => tracing::warn!(?managers, sessions, "ended the transactions of unresponsive managers"),
            failed => tracing::debug!(
                ?failed,
                "failed to end the transactions of unresponsive managers; retrying"
            ),
        }
    }
}
