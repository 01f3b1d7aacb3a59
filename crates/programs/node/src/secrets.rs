//! Connects the secrets service to Raft, which stores the encryption keys and decides which node rotates them.

use std::time::Duration;

use conclave_catalog::Command;
use conclave_consensus::{Consensus, ConsensusError};
use conclave_runtime::{Backoff, Shutdown};
use conclave_secrets::{Agreement, SecretError, Secrets};
use imbl::OrdMap;
use serde_json::Value;

/// A node that has not seen the new key yet may encrypt a value with the old one after a rotation has finished.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The cluster settings in the Raft state.
pub(crate) struct RaftSettings(pub(crate) Consensus);

fn unavailable(error: ConsensusError) -> SecretError {
    SecretError::Unavailable(error.to_string())
}

#[async_trait::async_trait]
impl Agreement for RaftSettings {
    fn known(&self) -> OrdMap<String, Value> {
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
    let (mut state, mut leadership) = (consensus.state(), consensus.leadership());
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    let mut settled = None;
    while !shutdown.is_requested() {
        let leads = leadership.borrow_and_update().is_leader;
        let settings = state.borrow_and_update().settings().clone();
        let mut pause = RECHECK_INTERVAL;
        if !leads {
            settled = None;
        } else if settled.as_ref().is_none_or(|seen| !settings.ptr_eq(seen)) {
            match shutdown.run_until(secrets.settle()).await {
                None => return,
                Some(Ok(())) => {
                    backoff.reset();
                    settled = Some(settings);
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "failed to re-encrypt secrets; retrying");
                    pause = backoff.next_delay();
                }
            }
        }
        // The state changes all the time, its settings hardly ever.
        let changed = async {
            loop {
                let known = state.borrow_and_update().settings().clone();
                if settled.as_ref().is_some_and(|seen| !known.ptr_eq(seen)) || state.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = shutdown.requested() => return,
            () = changed => {}
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => settled = None,
        }
    }
}
