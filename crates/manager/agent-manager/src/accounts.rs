//! Synchronizes the agent accounts on this node's broker with the database.

use std::collections::HashSet;
use std::time::Duration;

use conclave_messaging::{AgentAccount, BrokerState, MessagingError};
use conclave_runtime::progress;

use crate::{AgentManager, AgentManagerError};

/// The interval between periodic synchronizations, which make up for lost change notifications.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of accounts in one call to the broker.
const BATCH_SIZE: usize = 100;

impl AgentManager {
    pub(crate) async fn sync_accounts_loop(&self) {
        let mut status = self.options.broker.status();
        let mut last_pid = None;
        let mut synced = None;
        while let Ok(pid) = progress::idle(status.wait_for(|status| status.state == BrokerState::Running))
            .await
            .map(|status| status.pid)
        {
            if std::mem::replace(&mut last_pid, pid) != pid {
                synced = None;
            }
            let pause = match progress::record(self.sync_accounts(&mut synced).await) {
                Ok(()) => POLL_INTERVAL,
                // This is not logged, because the node's status already reports database problems.
                Err(AgentManagerError::Store(_)) => RETRY_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "failed to create agent accounts in this node's broker; retrying");
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(pause) => {}
                () = async { drop(status.wait_for(|status| status.pid != pid).await) } => {}
            }
        }
    }

    /// Runs one synchronization. `synced` holds the accounts that the broker has, if they are known.
    async fn sync_accounts(&self, synced: &mut Option<HashSet<AgentAccount>>) -> Result<(), AgentManagerError> {
        let broker = &self.options.broker;
        let failed = |error: MessagingError| AgentManagerError::Failed(error.to_string());
        let rows = self.options.store.agent_accounts().await?.into_iter();
        let desired: HashSet<_> = rows
            .map(|[queue, password_hash, deployment]| AgentAccount {
                queue,
                password_hash,
                deployment,
            })
            .collect();
        let previous = synced.take();
        if previous.as_ref().is_none_or(|previous| !previous.is_subset(&desired)) {
            let queues: HashSet<&str> = desired.iter().map(|account| account.queue.as_str()).collect();
            self.routes().retain(|queue, _| queues.contains(queue.as_str()));
            broker.retain_accounts(&Vec::from_iter(queues)).await.map_err(failed)?;
        }
        let previous = previous.unwrap_or_default();
        for batch in Vec::from_iter(desired.difference(&previous)).chunks(BATCH_SIZE) {
            broker.add_accounts(batch).await.map_err(failed)?;
        }
        *synced = Some(desired);
        Ok(())
    }
}
