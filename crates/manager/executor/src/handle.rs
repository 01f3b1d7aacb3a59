//! The executor's handle, options and shared state.

use std::collections::HashMap;
use std::sync::Arc;

use conclave_events::EventSink;
use conclave_runtime::Live;
use conclave_runtime::job::Condition;
use conclave_secrets::Secrets;
use conclave_status::details::ExecutorDetails;
use conclave_store::Store;
use conclave_types::ExecutionId;
use conclave_worker::ManagementWorker;
use conclave_workflow::Settings;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::admission::Admission;
use crate::in_flight::InFlight;
use crate::startup_limit::StartupLimit;
use crate::workflow_recorder::WorkflowRecorder;

/// Configuration and dependencies of the executor.
pub struct ExecutorOptions {
    /// This manager's name.
    pub manager_name: String,
    /// Default retry settings.
    pub settings: Live<Settings>,
    /// Maximum number of concurrent operations.
    pub concurrent_operations: usize,
    /// Whether central operations are distributed across all managers.
    pub spread_operations: bool,
    /// Installs agents and sends messages to them.
    pub agent_manager: Arc<conclave_agent_manager::AgentManager>,
    pub store: Store,
    /// Secrets for intrinsic functions.
    pub secrets: Secrets,
    /// Runs central operations and the code of custom workflows.
    pub worker: ManagementWorker,
    /// Replicates the directories that operations run in, and provides scripts and other resource files.
    pub workdirs: conclave_workdirs::Workdirs,
    /// Sink for log lines.
    pub logs: EventSink,
    /// Finds the resources that workflow parameters name.
    pub lookup: Arc<dyn crate::ResourceLookup>,
    /// The file that defines event hooks. It is read for each event.
    pub hooks_file: Live<Option<std::path::PathBuf>>,
    /// The names of the live managers, including this one.
    pub live: watch::Receiver<Vec<String>>,
    /// The names of the managers that must not get new work.
    pub drained: watch::Receiver<Vec<String>>,
    /// This flag is unset while another cluster has taken this one's place, or may have.
    pub may_run_work: watch::Receiver<bool>,
}

/// Runs executions. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) options: ExecutorOptions,
    pub(crate) admission: Admission,
    pub(crate) startups: StartupLimit,
    pub(crate) tasks: conclave_runtime::Tasks,
    /// The unfinished operations that hold no permit: those that an earlier manager process started, and those whose
    /// result is not in the database yet. A drain must wait for them too.
    pub(crate) without_permit: InFlight,
    pub(crate) started: std::time::Instant,
    /// Broadcasts the IDs of operations whose remote task has changed.
    pub(crate) remote_task_changes: tokio::sync::broadcast::Sender<conclave_types::OperationId>,
    /// Broadcasts the IDs of executions whose status has changed.
    pub(crate) execution_changes: tokio::sync::broadcast::Sender<ExecutionId>,
    pub(crate) wake: Notify,
    pub(crate) promotion_wake: Notify,
    /// The reports of killed managers that the supervisor has not read yet, with their times of arrival.
    pub(crate) manager_exits: Mutex<HashMap<String, std::time::Instant>>,
    pub(crate) plugins_update_wake: Notify,
    /// The executions that this manager runs, each with a notifier that fires when the execution is changed externally.
    pub(crate) running: Mutex<HashMap<ExecutionId, Arc<Notify>>>,
    /// The recorders of the plugin workflows that this manager runs.
    pub(crate) recorders: Mutex<HashMap<ExecutionId, WorkflowRecorder>>,
}

impl Executor {
    /// Returns the numbers of running executions, running operations and waiting operations on this manager, and
    /// whether it is drained.
    pub fn stats(&self) -> ExecutorDetails {
        let (operations, waiting) = self.inner.admission.load();
        let running = self.lock_running().len();
        ExecutorDetails {
            running,
            operations: operations + self.inner.without_permit.count(),
            waiting,
            drained: self.is_drained(),
            custom_workflows: self.lock_recorders().len(),
            ..ExecutorDetails::default()
        }
    }

    /// Returns whether this manager must not get new work.
    pub fn is_drained(&self) -> bool {
        let options = &self.inner.options;
        options.drained.borrow().contains(&options.manager_name)
    }

    /// Resolves when this manager is drained.
    pub(crate) async fn drained(&self) {
        let options = &self.inner.options;
        if options
            .drained
            .clone()
            .wait_for(|drained| drained.contains(&options.manager_name))
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the condition of every job that starts an execution, an operation or a hook.
    pub(crate) fn work_condition(&self) -> Condition {
        Condition::watch(self.inner.options.may_run_work.clone(), |may_run_work| *may_run_work)
    }

    /// Resolves when this manager must stop its work.
    pub(crate) async fn work_forbidden(&self) {
        let mut may_run_work = self.inner.options.may_run_work.clone();
        while *may_run_work.borrow_and_update() {
            conclave_runtime::job::changed(&mut may_run_work).await;
        }
    }

    /// Returns the live managers that may get new work.
    pub(crate) fn available(&self, live: &[String]) -> Vec<String> {
        let drained = self.inner.options.drained.borrow();
        live.iter().filter(|name| !drained.contains(name)).cloned().collect()
    }

    /// Returns the handle of this node's management worker.
    pub fn worker(&self) -> &ManagementWorker {
        &self.inner.options.worker
    }

    /// Wakes the loop that advances plugin updates.
    pub fn wake_plugins_updates(&self) {
        self.inner.plugins_update_wake.notify_one();
    }

    /// Resolves after the next call of [`Self::wake_plugins_updates`].
    pub async fn plugins_updates_woken(&self) {
        self.inner.plugins_update_wake.notified().await;
    }

    pub fn manager_name(&self) -> &str {
        &self.inner.options.manager_name
    }

    pub(crate) fn store(&self) -> &Store {
        &self.inner.options.store
    }

    pub(crate) fn lock_running(&self) -> parking_lot::MutexGuard<'_, HashMap<ExecutionId, Arc<Notify>>> {
        self.inner.running.lock()
    }

    pub(crate) fn lock_recorders(&self) -> parking_lot::MutexGuard<'_, HashMap<ExecutionId, WorkflowRecorder>> {
        self.inner.recorders.lock()
    }

    /// Returns the recorder of an execution if this manager runs it as a plugin workflow.
    pub fn workflow_recorder(&self, execution: ExecutionId) -> Option<WorkflowRecorder> {
        self.lock_recorders().get(&execution).cloned()
    }
}
