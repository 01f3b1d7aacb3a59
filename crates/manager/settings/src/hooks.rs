//! Turns on the database's queue of hook events before the node confirms a new `workflows.hooks_file`. The executor
//! does so only in its next round, and would miss the events until then.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_config::NodeConfig;
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_store::Store;
use tokio::sync::watch;

use crate::LiveSettings;

const TASK: &str = "hook settings";
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

impl LiveSettings {
    pub fn start_hook_activation(&self, store: &Store, tasks: &Tasks) {
        let changes = self.subscribe();
        let config = changes.borrow().clone();
        let activation = HookActivation {
            settings: self.clone(),
            changes,
            store: store.clone(),
            has_hooks: config.workflows.hooks_file.is_some(),
        };
        self.processed.lock().insert(TASK, config);
        tasks.spawn_job(Job::new(TASK), activation);
    }
}

struct HookActivation {
    settings: LiveSettings,
    changes: watch::Receiver<Arc<NodeConfig>>,
    store: Store,
    has_hooks: bool,
}

impl HookActivation {
    async fn apply(&mut self, config: &NodeConfig) -> Result<()> {
        let has_hooks = config.workflows.hooks_file.is_some();
        if has_hooks && !self.has_hooks {
            let write = self.store.hook_manager_set(&config.node.name, true, &[]);
            let written = tokio::time::timeout(WRITE_TIMEOUT, write).await;
            written.context("timed out turning on the queue of hook events")??;
        }
        self.has_hooks = has_hooks;
        Ok(())
    }
}

impl Work for HookActivation {
    async fn round(&mut self) -> RoundResult {
        let config = self.changes.borrow_and_update().clone();
        let applied = self.apply(&config).await;
        // An operator must be able to change settings while the database is unavailable.
        self.settings.processed.lock().insert(TASK, config);
        applied?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        job::changed(&mut self.changes).await;
    }
}
