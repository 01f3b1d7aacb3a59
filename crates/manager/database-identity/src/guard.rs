//! Admits a connection only if its database matches this node's verdict.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use conclave_cluster_state::database_identity::DatabaseToken;
use conclave_cluster_state::settings::{DATABASE_LINEAGE, DATABASE_TOKEN};
use conclave_consensus::Consensus;
use conclave_runtime::job::Condition;
use conclave_status::Problem;
use conclave_store::{DatabaseIdentity, IdentityCheck, IdentityGuard, IdentityRow};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use crate::{ExpectedDatabase, Verdict};

const UNVERIFIED: &str = "the database's identity has not been verified yet";

/// This node's verdict on the database.
pub struct DatabaseGuard {
    consensus: Consensus,
    /// The value is `None` before the first verification, and during an acceptance.
    verdict: watch::Sender<Option<Verdict>>,
    changed_at: Mutex<Instant>,
    /// Whether a connection has contradicted the verdict since the last verification.
    pub(crate) is_contradicted: Arc<AtomicBool>,
}

impl DatabaseGuard {
    pub fn new(consensus: Consensus) -> Arc<Self> {
        Arc::new(Self {
            consensus,
            verdict: watch::Sender::new(None),
            changed_at: Mutex::new(Instant::now()),
            is_contradicted: Arc::default(),
        })
    }

    pub fn problem(&self) -> Option<Problem> {
        self.verdict.borrow().as_ref()?.problem()
    }

    /// Waits until the database is known to be this cluster's.
    pub async fn wait_until_owned(&self) {
        let mut verdict = self.verdict.subscribe();
        let owned = verdict.wait_for(|verdict| matches!(verdict, Some(Verdict::Current | Verdict::Outdated)));
        // The channel cannot close, because `self` has its sender.
        drop(owned.await);
    }

    pub(crate) fn current_condition(&self) -> Condition {
        Condition::watch(self.verdict.subscribe(), |verdict| *verdict == Some(Verdict::Current))
    }

    pub(crate) fn set_verdict(&self, verdict: Option<Verdict>) {
        if *self.verdict.borrow() == verdict {
            return;
        }
        self.verdict.send_replace(verdict);
        *self.changed_at.lock() = Instant::now();
        if let Some((code, cause)) = self.problem() {
            tracing::error!("{cause}. {}", code.remedy());
        }
    }
}

fn refusal(verdict: Option<&Verdict>) -> String {
    let problem = verdict.and_then(Verdict::problem);
    problem.map_or_else(|| UNVERIFIED.to_owned(), |(_, cause)| cause)
}

impl IdentityGuard for DatabaseGuard {
    fn begin_check(&self) -> Result<IdentityCheck, String> {
        let state = self.consensus.state().borrow().clone();
        let verdict = self.verdict.borrow().clone();
        let admitted = match verdict {
            Some(Verdict::Current) => Verdict::Current,
            // Without the leader's hold, the other nodes have the current database, and this one must not serve.
            Some(Verdict::Outdated) if state.is_held() => Verdict::Outdated,
            refused => return Err(refusal(refused.as_ref())),
        };
        let expected = ExpectedDatabase::of(&state).map_err(|error| error.to_string())?;
        let is_contradicted = Arc::clone(&self.is_contradicted);
        Ok(Box::new(move |found: &DatabaseIdentity| {
            let verdict = expected.judge(found);
            let is_held = matches!(found, DatabaseIdentity::Marked(row) if row.is_outdated);
            if verdict == admitted && (verdict == Verdict::Current || is_held) {
                return Ok(());
            }
            is_contradicted.store(true, Ordering::SeqCst);
            Err(UNVERIFIED.to_owned())
        }))
    }

    fn changed_at(&self) -> Instant {
        *self.changed_at.lock()
    }

    fn is_current(&self) -> bool {
        *self.verdict.borrow() == Some(Verdict::Current)
    }

    fn lineage(&self) -> Uuid {
        self.consensus.state().borrow().setting_or_default(&DATABASE_LINEAGE)
    }

    fn publish(&self, row: IdentityRow) -> BoxFuture<'_, Result<(), String>> {
        let token = DatabaseToken {
            lineage: row.lineage,
            counter: row.counter,
        };
        Box::pin(async move {
            let recorded = self.consensus.propose(DATABASE_TOKEN.put(&token)).await;
            recorded.map(drop).map_err(|error| error.to_string())
        })
    }
}
