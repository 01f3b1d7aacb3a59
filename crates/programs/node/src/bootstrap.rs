//! Brings the record into being: schema and first administrator.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_postgres::Database;
use conclave_runtime::{Backoff, Shutdown, Tasks};
use conclave_store::{Store, StoreError};
use tokio::sync::watch;

/// The setting that holds the first administrator's password, hashed.
pub(crate) const ADMIN_SETTING: &str = "admin_password_hash";

/// Starts the task; the value turns true once the record is as this program needs it.
/// `own`: the cluster's own database. There is one only once the cluster has agreed on who is its primary.
pub(crate) fn start(store: Store, consensus: Consensus, own: Option<Database>, tasks: &Tasks) -> watch::Receiver<bool> {
    let (done, ready) = watch::channel(false);
    let shutdown = tasks.shutdown();
    tasks.spawn("database bootstrap", async move {
        if run(&store, &consensus, own.as_ref(), &shutdown).await {
            done.send_replace(true);
        }
    });
    ready
}

async fn run(store: &Store, consensus: &Consensus, own: Option<&Database>, shutdown: &Shutdown) -> bool {
    let mut state = consensus.state();
    let hash = {
        let founded =
            state.wait_for(|state| state.facts().is_some() && (own.is_none() || state.database().rule.is_some()));
        let Some(Ok(state)) = shutdown.run_until(founded).await else {
            return false;
        };
        state
            .settings()
            .get(ADMIN_SETTING)
            .and_then(|value| value.as_str())
            .map(str::to_owned)
    };
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
    if let Some(own) = own {
        loop {
            match shutdown.run_until(own.admit_manager()).await {
                None => return false,
                Some(Ok(())) => break,
                Some(Err(error)) => tracing::debug!(%error, "the manager's database role is not set up yet"),
            }
            if !shutdown.sleep(backoff.next_delay()).await {
                return false;
            }
        }
    }
    loop {
        let Some(outcome) = shutdown.run_until(prepare(store, hash.as_deref())).await else {
            return false;
        };
        match outcome {
            Ok(()) => return true,
            Err(StoreError::Unavailable(why)) => tracing::debug!(why, "the database is not ready yet"),
            Err(error) => tracing::warn!(%error, "failed to prepare the database; retrying"),
        }
        if !shutdown.sleep(backoff.next_delay()).await {
            return false;
        }
    }
}

async fn prepare(store: &Store, admin_hash: Option<&str>) -> Result<(), StoreError> {
    store.migrate().await?;
    match admin_hash {
        Some(hash) => store.admin_bootstrap(hash).await,
        None => Ok(()),
    }
}
