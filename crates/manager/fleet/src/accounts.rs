//! Keeps the accounts on this node's broker as the record has them.

use std::collections::HashSet;
use std::time::Duration;

use conclave_messaging::{AgentAccount, BrokerState, MessagingError};

use crate::{Fleet, FleetError};

/// Catches a lost announcement.
const POLL: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);
/// Accounts in one call of the broker.
const BATCH: usize = 100;

impl Fleet {
    pub(crate) async fn keep_accounts(&self) {
        let mut status = self.options.broker.status();
        let (mut server, mut admitted) = (None, None);
        while let Ok(pid) = status
            .wait_for(|status| status.state == BrokerState::Running)
            .await
            .map(|status| status.pid)
        {
            if std::mem::replace(&mut server, pid) != pid {
                admitted = None;
            }
            let pause = match self.copy_accounts(&mut admitted).await {
                Ok(()) => POLL,
                // The status says what is wrong with the database.
                Err(FleetError::Store(_)) => RETRY,
                Err(error) => {
                    tracing::warn!(%error, "failed to create agent accounts in this node's broker; retrying");
                    RETRY
                }
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(pause) => {}
                () = async { drop(status.wait_for(|status| status.pid != pid).await) } => {}
            }
        }
    }

    /// `admitted` is what the broker has, if that is known.
    async fn copy_accounts(&self, admitted: &mut Option<HashSet<AgentAccount>>) -> Result<(), FleetError> {
        let (broker, failed) = (&self.options.broker, |error: MessagingError| {
            FleetError::Failed(error.to_string())
        });
        let rows = self.options.store.agent_accounts().await?.into_iter();
        let wanted: HashSet<_> = rows
            .map(|[queue, password_hash, deployment]| AgentAccount {
                queue,
                password_hash,
                deployment,
            })
            .collect();
        let before = admitted.take();
        if before.as_ref().is_none_or(|before| !before.is_subset(&wanted)) {
            let queues: HashSet<&str> = wanted.iter().map(|account| account.queue.as_str()).collect();
            self.routes().retain(|queue, _| queues.contains(queue.as_str()));
            broker.admit_only(&Vec::from_iter(queues)).await.map_err(failed)?;
        }
        let before = before.unwrap_or_default();
        for batch in Vec::from_iter(wanted.difference(&before)).chunks(BATCH) {
            broker.admit(batch).await.map_err(failed)?;
        }
        *admitted = Some(wanted);
        Ok(())
    }
}
