//! Synchronizes the agent accounts on this node's broker with the database.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use conclave_messaging::{AgentAccount, BrokerState, MessagingError};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_store::HostCache;
use tokio::sync::watch;

use crate::{AgentManager, AgentManagerError};

/// The interval between periodic synchronizations, which make up for lost change notifications.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A new broker needs an account for each of thousands of agents.
const ROUND_ALLOWANCE: Duration = Duration::from_secs(900);
/// The maximum number of accounts in one call to the broker.
const BATCH_SIZE: usize = 100;

struct AccountSync {
    manager: Arc<AgentManager>,
    stored: HostCache<[String; 3]>,
    /// The broker process that has the accounts in `synced`.
    pid: Option<i32>,
    synced: Option<HashSet<AgentAccount>>,
    is_copy: watch::Receiver<bool>,
}

impl Work for AccountSync {
    async fn round(&mut self) -> RoundResult {
        let pid = self.manager.options.broker.status().borrow().pid;
        if self.pid != pid {
            self.pid = pid;
            self.synced = None;
        }
        self.manager
            .options
            .store
            .agent_accounts_refresh(&mut self.stored)
            .await?;
        self.manager.sync_accounts(&self.stored, &mut self.synced).await?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        let mut status = self.manager.options.broker.status();
        let restarted = async { status.wait_for(|status| status.pid != self.pid).await.is_ok() };
        tokio::select! {
            Ok(()) = self.is_copy.changed() => {}
            () = self.manager.changed.notified() => {}
            true = restarted => {}
        }
    }
}

impl AgentManager {
    pub(crate) fn start_account_sync(self: &Arc<Self>, tasks: &Tasks) {
        let status = self.options.broker.status();
        let is_broker_running = Condition::watch(status, |status| status.state == BrokerState::Running);
        let job = Job::new("agent accounts")
            .every(POLL_INTERVAL)
            .retry_after(RETRY_INTERVAL)
            .long_rounds(ROUND_ALLOWANCE)
            .only_while(is_broker_running)
            .quiet();
        let sync = AccountSync {
            manager: Arc::clone(self),
            stored: HostCache::default(),
            pid: None,
            synced: None,
            is_copy: self.options.is_copy.clone(),
        };
        tasks.spawn_job(job, sync);
    }

    /// Runs one synchronization. `synced` holds the accounts that the broker has, if they are known.
    async fn sync_accounts(
        &self,
        stored: &HostCache<[String; 3]>,
        synced: &mut Option<HashSet<AgentAccount>>,
    ) -> Result<(), AgentManagerError> {
        let broker = &self.options.broker;
        let failed = |error: MessagingError| AgentManagerError::Failed(error.to_string());
        let serves_agents = self.check_claimed().is_ok();
        let desired: HashSet<_> = stored
            .items()
            .filter(|_| serves_agents)
            .cloned()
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
