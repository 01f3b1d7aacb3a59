//! Renews the leases of the attempts that this manager supervises. A worker renews them too, but only while it has
//! the operation, and not while the directories are being pulled.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_events::EventSink;
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job};
use conclave_store::{Store, StoreError};
use parking_lot::{Mutex, MutexGuard};

/// Attempts that finish sooner never renew their lease.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(1500);

/// A lease on a deployment's directories that the database has granted.
#[derive(Clone)]
pub struct Lease {
    /// The deployment's row ID.
    pub deployment: i64,
    pub token_hash: String,
    /// Whether the attempt has a remote task, and so continues in its worker without this manager.
    pub has_task: bool,
    /// The attempt's log, which is flushed before its result is stored.
    pub logs: EventSink,
}

#[derive(Clone, Copy)]
enum LeaseState {
    HeldSince(Instant),
    /// The attempt was dropped, and no other process will release its lease.
    Abandoned {
        deployment: i64,
    },
}

#[derive(Default)]
pub(crate) struct LeaseRenewal {
    leases: Mutex<HashMap<String, LeaseState>>,
    /// The end of the last round of renewals that succeeded.
    renewed_at: Mutex<Option<Instant>>,
}

/// Keeps a lease renewed until it is dropped.
pub struct RenewedLease {
    renewal: Arc<LeaseRenewal>,
    pub(crate) lease: Lease,
}

impl Drop for RenewedLease {
    fn drop(&mut self) {
        let mut leases = self.renewal.lock();
        let deployment = self.lease.deployment;
        match self.lease.has_task {
            true => leases.remove(&self.lease.token_hash),
            false => leases.insert(self.lease.token_hash.clone(), LeaseState::Abandoned { deployment }),
        };
    }
}

impl LeaseRenewal {
    pub(crate) fn hold(self: &Arc<Self>, lease: Lease) -> RenewedLease {
        self.lock()
            .insert(lease.token_hash.clone(), LeaseState::HeldSince(Instant::now()));
        RenewedLease {
            renewal: Arc::clone(self),
            lease,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    pub(crate) fn is_current(&self) -> bool {
        let limit = 2 * RENEWAL_INTERVAL * conclave_runtime::timeout_scale();
        let renewed_at = *self.renewed_at.lock();
        renewed_at.is_some_and(|time| time.elapsed() < limit)
    }

    pub(crate) fn start(self: &Arc<Self>, store: Store, tasks: &Tasks) {
        let job = Job::new("directory leases")
            .every(RENEWAL_INTERVAL)
            .first_delay(RENEWAL_INTERVAL)
            .quiet();
        let renewal = job::from_fn(Arc::clone(self), move |leases| leases.renew(store.clone()));
        tasks.spawn_job(job, renewal);
    }

    async fn renew(self: Arc<Self>, store: Store) -> Result<(), StoreError> {
        let mut due = Vec::new();
        let mut abandoned = Vec::new();
        for (token_hash, state) in self.lock().iter() {
            match state {
                LeaseState::HeldSince(start) if start.elapsed() < RENEWAL_INTERVAL => {}
                LeaseState::HeldSince(_) => due.push(token_hash.clone()),
                LeaseState::Abandoned { deployment } => abandoned.push((*deployment, token_hash.clone())),
            }
        }
        if !due.is_empty() {
            store.leases_renew(&due).await?;
        }
        *self.renewed_at.lock() = Some(Instant::now());
        for (deployment, token_hash) in abandoned {
            store.directory_release(deployment, &token_hash).await?;
            self.lock().remove(&token_hash);
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, LeaseState>> {
        self.leases.lock()
    }
}
