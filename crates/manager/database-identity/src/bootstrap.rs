//! Initializes the database: waits for the check of its identity, migrates the schema and creates the first
//! administrator.

use std::time::Duration;

use conclave_cluster_state::settings::ADMIN_PASSWORD_HASH;
use conclave_consensus::ConsensusError;
use conclave_postgres::{Database, DatabaseError};
use conclave_runtime::{Retry, Shutdown, Tasks};
use conclave_store::{SchemaRelease, Store, StoreError};
use tokio::sync::watch;

use crate::Verification;

/// Starts the bootstrap task. The returned value becomes `true` once the database is ready for this version.
///
/// `managed` is the cluster's own database, or `None` if the database is external. It only exists once the cluster has
/// agreed on a primary.
pub fn start(verification: Verification, managed: Option<Database>, tasks: &Tasks) -> watch::Receiver<bool> {
    let (done, ready) = watch::channel(false);
    let (role_created, can_connect) = watch::channel(false);
    verification.clone().start(&can_connect, tasks);
    let shutdown = tasks.shutdown();
    tasks.spawn("database bootstrap", async move {
        if run(&verification, &role_created, managed.as_ref(), &shutdown).await {
            done.send_replace(true);
        }
    });
    ready
}

async fn run(
    verification: &Verification,
    role_created: &watch::Sender<bool>,
    managed: Option<&Database>,
    shutdown: &Shutdown,
) -> bool {
    let Verification {
        guard,
        consensus,
        store,
        release,
        ..
    } = verification;
    let mut state = consensus.state();
    let hash = {
        let initialized = state.wait_for(|state| {
            state.facts().is_some() && (managed.is_none() || state.database().replication_config.is_some())
        });
        let Some(Ok(state)) = shutdown.run_until(initialized).await else {
            return false;
        };
        state.setting(&ADMIN_PASSWORD_HASH).unwrap_or_else(|error| {
            tracing::error!(%error, "the first administrator cannot be created");
            None
        })
    };
    let preparing = async {
        // Nodes of an older release may still be using the database, until the upgraded nodes have a majority.
        if consensus.state().borrow().skips_a_release() {
            let log = |error: &ConsensusError| tracing::debug!(%error, "the migration is waiting for a majority");
            retry().until_ok(|| consensus.linearizable(), log).await;
        }
        if let Some(managed) = managed {
            let set_up = || managed.set_up_manager_role();
            let log = |error: &DatabaseError| tracing::debug!(%error, "the manager's database role is not set up yet");
            retry().until_ok(set_up, log).await;
        }
        role_created.send_replace(true);
        guard.wait_until_owned().await;
        let log = |error: &StoreError| match error {
            StoreError::Unavailable(reason) => tracing::debug!(reason, "the database is not ready yet"),
            error => tracing::warn!(%error, "failed to prepare the database; retrying"),
        };
        retry().until_ok(|| prepare(store, release, hash.as_deref()), log).await;
    };
    shutdown.run_until(preparing).await.is_some()
}

fn retry<E>() -> Retry<E> {
    Retry::with_backoff(Duration::from_millis(20), Duration::from_secs(1))
}

pub(crate) async fn prepare(
    store: &Store,
    release: &SchemaRelease,
    admin_hash: Option<&str>,
) -> Result<(), StoreError> {
    store.migrate_to(release).await?;
    match admin_hash {
        Some(hash) => store.admin_bootstrap(hash).await,
        None => Ok(()),
    }
}
