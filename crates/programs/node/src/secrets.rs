//! Connects the secrets service to Raft, which stores the encryption keys and decides which node rotates
//! them and renews the providers' tokens.

use std::time::Duration;

use conclave_cluster_state::Command;
use conclave_consensus::{Consensus, ConsensusError, SharedStateLog};
use conclave_runtime::{Backoff, Shutdown, progress};
use conclave_secrets::{RenewalSchedule, SecretError, Secrets, SettingsStore};
use imbl::OrdMap;
use serde_json::Value;

/// The name of the periodic task that rotates keys.
pub(crate) const ROTATION_TASK: &str = "secrets";
/// The maximum time between two successes of this module's tasks.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(900);
/// Interval for checking again whether secrets need re-encryption or are unreadable. A node that has not seen the new
/// key yet may encrypt a value with the old one after a rotation has finished, and a snapshot may bring foreign values.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The same interval while the status reports unreadable values.
const UNREADABLE_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for checking whether a Vault token is due for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster settings in the Raft state.
pub(crate) struct RaftSettings(pub(crate) SharedStateLog);

fn unavailable(error: ConsensusError) -> SecretError {
    SecretError::Unavailable(error.to_string())
}

#[async_trait::async_trait]
impl SettingsStore for RaftSettings {
    fn local(&self) -> OrdMap<String, Value> {
        self.0.state().borrow().settings().clone()
    }

    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError> {
        let state = self.0.linearizable().await.map_err(unavailable)?;
        Ok(state.settings().clone())
    }

    async fn put(&self, name: String, value: Value) -> Result<(), SecretError> {
        let setting = Command::PutSetting { key: name, value };
        self.0.propose(setting).await.map(drop).map_err(unavailable)
    }
}

/// Performs requested key rotations while this node is the leader, until shutdown.
pub(crate) async fn rotate_while_leader(secrets: Secrets, consensus: Consensus, shutdown: Shutdown) {
    let mut state = consensus.state();
    let mut leadership = consensus.leadership();
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    let mut reconciled = None;
    while !shutdown.is_requested() {
        let is_leader = leadership.borrow_and_update().is_leader;
        let settings = state.borrow_and_update().settings().clone();
        let mut pause = RECHECK_INTERVAL;
        if !is_leader {
            reconciled = None;
            progress::record_success();
        } else if reconciled.as_ref().is_none_or(|previous| !settings.ptr_eq(previous)) {
            let rotation = progress::allow(progress::LONG_ROUND, secrets.run_key_rotation());
            match shutdown.run_until(rotation).await.map(progress::record) {
                None => return,
                Some(Ok(())) => {
                    backoff.reset();
                    reconciled = Some(settings);
                    if secrets.rotation().unreadable > 0 {
                        pause = UNREADABLE_RECHECK_INTERVAL;
                    }
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "failed to re-encrypt secrets; retrying");
                    pause = backoff.next_delay();
                }
            }
        }
        // The state changes constantly but the settings rarely do, so only a change of the settings wakes the loop.
        let changed = async {
            loop {
                let current = state.borrow_and_update().settings().clone();
                if reconciled.as_ref().is_some_and(|previous| !current.ptr_eq(previous))
                    || state.changed().await.is_err()
                {
                    return;
                }
            }
        };
        tokio::select! {
            () = shutdown.requested() => return,
            () = changed => {}
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => reconciled = None,
        }
    }
}

/// Renews the tokens of Vault providers while this node is the leader, until shutdown.
pub(crate) async fn renew_tokens_while_leader(secrets: Secrets, consensus: Consensus, shutdown: Shutdown) {
    let leadership = consensus.leadership();
    let mut schedule = RenewalSchedule::default();
    let renewing = async {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            let is_leader = leadership.borrow().is_leader;
            // The tokens of a held copy are those of the original cluster.
            let renewed = if is_leader && !consensus.state().borrow().is_held() {
                secrets.renew_tokens(&mut schedule).await
            } else {
                Ok(())
            };
            if let Err(error) = progress::record(renewed) {
                tracing::debug!(%error, "failed to list the Vault providers; retrying");
            }
        }
    };
    shutdown.run_until(Box::pin(renewing)).await;
}
