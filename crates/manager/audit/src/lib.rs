//! Writes the audit records that do not commit together with a change (docs/security/audit-log.md).
//!
//! A record that the database does not accept waits in a queue on the node's disk, as do the records of `conclave`
//! commands. The records of refused requests are limited, and the excess is counted.

mod delivery;
mod queue;
mod refusal_limit;

use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::{clock, run_blocking};
use conclave_store::{AuditRecord, KeyedAuditRecord, Store};
use moka::sync::Cache;
use parking_lot::Mutex;

pub use queue::{AuditQueue, RunningCommand};
pub use refusal_limit::ANONYMOUS;
use refusal_limit::{Caller, RefusalLimit};

/// A response must not wait longer for its record, because the node may have no database.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The period of the limits on refusals and on repeated records.
const WINDOW: Duration = Duration::from_secs(3600);
const MAX_RECENT_RECORDS: u64 = 100_000;

/// A node's writer of audit records. Clones share the limits.
#[derive(Clone)]
pub struct AuditLog {
    store: Store,
    queue: AuditQueue,
    limit: Arc<Mutex<RefusalLimit>>,
    /// The fingerprints of the records that [`Self::write_unless_recent`] has written.
    recent: Cache<u64, ()>,
    hasher: RandomState,
}

impl AuditLog {
    #[must_use]
    pub fn new(store: Store, data_dir: &Path) -> Self {
        let recent = Cache::builder().max_capacity(MAX_RECENT_RECORDS).time_to_live(WINDOW);
        Self {
            store,
            queue: AuditQueue::new(data_dir),
            limit: Arc::default(),
            recent: recent.build(),
            hasher: RandomState::new(),
        }
    }

    /// Writes the record of an authenticated request. A refusal counts towards the limit of its user.
    pub async fn write(&self, record: AuditRecord) {
        self.write_within_limit(Caller::User(record.creator.clone()), record)
            .await;
    }

    /// Writes the record of a request without a valid login. It counts towards the limit of its address, because the
    /// client can claim any name.
    pub async fn write_unauthenticated(&self, record: AuditRecord) {
        self.write_within_limit(Caller::Address(record.source), record).await;
    }

    /// Like [`Self::write`], unless this node has written an equal record within the last hour.
    pub async fn write_unless_recent(&self, record: AuditRecord) {
        let fingerprint = self.fingerprint(&record);
        if !self.recent.contains_key(&fingerprint) {
            // A client that disconnects cancels the write, so the record counts as written only afterwards.
            self.write(record).await;
            self.recent.insert(fingerprint, ());
        }
    }

    fn fingerprint(&self, record: &AuditRecord) -> u64 {
        self.hasher.hash_one(format!("{record:?}"))
    }

    async fn write_within_limit(&self, caller: Caller, record: AuditRecord) {
        let now = clock::now();
        if record.status >= 400 {
            let fingerprint = self.fingerprint(&record);
            if !self.limit.lock().admit(caller, fingerprint, record.source, now) {
                return;
            }
        }
        let why = match tokio::time::timeout(WRITE_TIMEOUT, self.store.audit_add(&record)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out waiting for the database".to_owned(),
        };
        tracing::warn!(?record, why, "failed to write an audit log record; queueing it");
        self.enqueue(KeyedAuditRecord::new(record, now)).await;
    }

    async fn enqueue(&self, keyed: KeyedAuditRecord) {
        let queue = self.queue.clone();
        let record = keyed.record.clone();
        if let Err(error) = run_blocking(move || queue.push(&keyed)).await {
            tracing::error!(?record, %error, "failed to queue an audit log record");
        }
    }
}
