//! What all parts of the executor share.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use conclave_events::EventOutlet;
use conclave_operations::Dispatcher;
use conclave_secrets::Secrets;
use conclave_store::Store;
use conclave_types::ExecutionId;
use conclave_workflow::Settings;
use tokio::sync::{Notify, watch};

use crate::admission::Admission;
use crate::outside::Resources;
use crate::workflow_record::WorkflowRecord;

/// What the executor needs.
pub struct ExecutorOptions {
    /// This manager's name.
    pub me: String,
    /// Defaults of retries.
    pub settings: Settings,
    /// How many operations run at once.
    pub concurrent_operations: usize,
    /// Whether central operations go to all managers.
    pub spread_operations: bool,
    /// The agents.
    pub fleet: Arc<conclave_fleet::Fleet>,
    /// The record.
    pub store: Store,
    /// What functions may read.
    pub secrets: Secrets,
    /// Runs operations.
    pub runner: Dispatcher,
    /// Replicates the directories that operations run in.
    pub workdirs: conclave_workdirs::Workdirs,
    /// Where log lines go.
    pub logs: EventOutlet,
    /// Where scripts come from.
    pub resources: Arc<dyn Resources>,
    /// Names of the managers that are alive, this one among them.
    pub live: watch::Receiver<Vec<String>>,
}

/// Runs executions. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) options: ExecutorOptions,
    pub(crate) admission: Admission,
    pub(crate) started: std::time::Instant,
    /// Operations whose remote task has changed.
    pub(crate) remote_news: tokio::sync::broadcast::Sender<conclave_types::OperationId>,
    pub(crate) wake: Notify,
    pub(crate) plugins_news: Notify,
    /// What this manager runs, each with what tells it that somebody has changed its execution.
    pub(crate) running: Mutex<HashMap<ExecutionId, Arc<Notify>>>,
    /// The records of workflows of plugins that this manager runs.
    pub(crate) records: Mutex<HashMap<ExecutionId, WorkflowRecord>>,
}

impl Executor {
    /// How many executions and operations this manager runs, and how many of those wait for their turn.
    pub fn figures(&self) -> serde_json::Value {
        let (operations, waiting) = self.inner.admission.load();
        serde_json::json!({"running": self.lock_running().len(), "operations": operations, "waiting": waiting})
    }

    /// Something of an update of plugins may be to be done.
    pub fn wake_plugins_updates(&self) {
        self.inner.plugins_news.notify_one();
    }

    pub(crate) fn store(&self) -> &Store {
        &self.inner.options.store
    }

    pub(crate) fn lock_running(&self) -> std::sync::MutexGuard<'_, HashMap<ExecutionId, Arc<Notify>>> {
        self.inner.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lock_records(&self) -> std::sync::MutexGuard<'_, HashMap<ExecutionId, WorkflowRecord>> {
        self.inner.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The record of an execution whose workflow is the code of a plugin, and is run by this manager.
    pub fn workflow_record(&self, execution: ExecutionId) -> Option<WorkflowRecord> {
        self.lock_records().get(&execution).cloned()
    }
}
