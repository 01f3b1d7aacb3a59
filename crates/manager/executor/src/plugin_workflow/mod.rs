//! Runs plugin workflows, whose own code drives the task graph of Cloudify's Python library.
//!
//! The code runs in a process of this node's management worker, and exits when this manager does. It stores its state
//! through the REST API, which writes it with [`WorkflowRecorder`]. It sends its operations to this manager, which runs
//! them like those of built-in workflows. An operation's outcome is stored before the library receives it, so a resumed
//! workflow gets the same outcome and makes the same decisions.

mod dispatcher;

use std::sync::Arc;
use std::time::Duration;

use conclave_blueprint::functions::EvaluationContext;
use conclave_operations::{
    OperationCall, OperationContext, Outcome, PluginSpec, Subject, SubmittedOperation, WorkflowChannels,
    WorkflowMessage,
};
use conclave_runtime::Tasks;
use conclave_store::{DeclaredWorkflow, StoreError};
use conclave_types::{ExecutionId, ExecutionStatus, OperationId};
use conclave_workflow::OperationTask;
use serde_json::{Map, Value, json};
use tokio::sync::{mpsc, oneshot};

use crate::data::{DataError, DeploymentData};
use crate::directory_lease::LocalWork;
use crate::handle::Executor;
use crate::operation_services::ManagerOperationServices;
use crate::provider_retry::PROVIDER_TIMEOUT;
use crate::run::{Run, STATUS_POLL_INTERVAL, StopReason};
use crate::workflow_recorder::WorkflowRecorder;
use dispatcher::OperationDispatcher;

/// Capacity of each channel between the workflow process and this manager.
const CHANNEL_CAPACITY: usize = 256;
/// Timeout for stopping the process. It gets 5 s to clean up, plus some time to exit.
const PROCESS_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// This manager's channels to a running workflow process.
struct WorkflowProcess {
    operations: mpsc::Receiver<SubmittedOperation>,
    messages: mpsc::Sender<WorkflowMessage>,
    outcome: oneshot::Receiver<Outcome>,
}

impl Run {
    /// Runs a workflow's code to completion. Marks the execution as failed if the process exits without reporting a
    /// result.
    pub(crate) async fn run_plugin_workflow(&mut self, workflow: &DeclaredWorkflow) -> Result<(), StopReason> {
        let process_tasks = Tasks::new("a workflow's process");
        let operations = Tasks::new("operations of a workflow");
        let is_resumed = self.claim.resume || self.claim.status != ExecutionStatus::Pending;
        if is_resumed {
            self.retry(|| self.store().failed_operations_redeliver(&self.claim))
                .await?;
        }
        let parameters = self.retry(|| self.parameters()).await?;
        if parameters.is_err() {
            let status = self.retry(|| self.store().execution_status_owned(&self.claim)).await?;
            if status.is_cancelling() {
                return Err(StopReason::Cancelled(status));
            }
        }
        let parameters = parameters
            .map_err(|error| StopReason::Fatal(format!("failed to evaluate the workflow's parameters: {error}")))?;
        let _registered = RecorderRegistration::new(self, &operations);
        let call = self.workflow_call(workflow, &parameters, is_resumed);
        let process = self.start_process(call, &process_tasks);
        self.executor.inner.startups.finish(self.claim.id);
        let ended = self.supervise_process(process, &operations).await;
        if let Err(reason) = &ended {
            self.prepare_handover(reason);
        }
        match ended {
            // A forced cancellation does not wait for the process and the operations to stop.
            Err(stop) if stop.is_forced() => {
                self.tasks.spawn("end of a workflow", async move {
                    tokio::join!(
                        process_tasks.stop(PROCESS_STOP_TIMEOUT),
                        operations.stop(PROCESS_STOP_TIMEOUT)
                    );
                });
                Err(stop)
            }
            ended => {
                tokio::join!(
                    process_tasks.stop(PROCESS_STOP_TIMEOUT),
                    operations.stop(PROCESS_STOP_TIMEOUT)
                );
                match ended? {
                    Some(reason) => self.finish(ExecutionStatus::Failed, Some(reason)).await,
                    None => Ok(()),
                }
            }
        }
    }

    /// Starts the workflow process. Its context is described in
    /// docs/development/operation-protocol.md#workflow-processes.
    fn start_process(&self, call: OperationCall, process_tasks: &Tasks) -> WorkflowProcess {
        let (operation_sender, operations) = mpsc::channel(CHANNEL_CAPACITY);
        let (messages, message_receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let (ended, outcome) = oneshot::channel();
        let worker = self.executor.worker().clone();
        let stop = process_tasks.shutdown();
        let task = OperationTask {
            function: call.context.task_name.clone(),
            plugin: call.plugin.name.clone(),
            ..OperationTask::default()
        };
        let services = Arc::new(ManagerOperationServices::new(
            &self.executor,
            &self.claim,
            OperationId(self.claim.id.0),
            &task,
            Arc::clone(&self.data),
        ));
        let executor = self.executor.clone();
        let claim = self.claim.clone();
        process_tasks.spawn("workflow", async move {
            let channels = WorkflowChannels {
                operations: operation_sender,
                messages: message_receiver,
            };
            let context = call.context.clone();
            let workflow = worker.run_workflow(call, &*services, channels, &stop);
            let outcome = executor
                .run_in_directories(LocalWork::WorkflowCode, &claim, &context, &*services, &stop, workflow)
                .await;
            // The receiver is gone if the run has already ended.
            let _receiver_dropped = ended.send(outcome);
        });
        WorkflowProcess {
            operations,
            messages,
            outcome,
        }
    }

    /// Waits for the process to exit, runs the operations that it sends, and forwards cancellations to it. Returns the
    /// reason for the execution's failure if the process did not report a final status.
    async fn supervise_process(
        &mut self,
        mut process: WorkflowProcess,
        operations: &Tasks,
    ) -> Result<Option<String>, StopReason> {
        let dispatcher = OperationDispatcher::new(self, operations, process.messages.clone());
        let mut status = self.claim.status;
        let outcome = loop {
            tokio::select! {
                () = self.stop.requested() => return Err(StopReason::Stopping),
                outcome = &mut process.outcome => break outcome,
                Some(operation) = process.operations.recv() => {
                    dispatcher.dispatch(operation);
                    continue;
                }
                () = self.changed.notified() => {}
                () = tokio::time::sleep(STATUS_POLL_INTERVAL) => {}
            }
            let now = self.retry(|| self.store().execution_status_owned(&self.claim)).await?;
            if now == status {
                continue;
            }
            status = now;
            if now.is_final() {
                // The process reported the final status itself, and has nothing left to do.
                let _late = tokio::time::timeout(PROCESS_STOP_TIMEOUT, &mut process.outcome).await;
                return Ok(None);
            }
            if now.is_cancelling() {
                operations.request_stop();
                // A process that does not read its messages has already exited, or will be killed.
                let _receiver_dropped = process.messages.try_send(WorkflowMessage::Cancel {
                    cancel: now.as_str().to_owned(),
                });
                let stop = StopReason::Cancelled(now);
                if stop.is_forced() {
                    return Err(stop);
                }
            }
        };
        let status = self.retry(|| self.store().execution_status_owned(&self.claim)).await?;
        if status.is_final() {
            return Ok(None);
        }
        Ok(Some(match outcome {
            Ok(Outcome::Failed(error)) => format!("{}: {}", error.type_name, error.message),
            _ => "the workflow process exited without reporting the execution's result".to_owned(),
        }))
    }

    /// Evaluates the parameters for the workflow code. Parameters that contain a secret are stored with their functions
    /// unevaluated.
    async fn parameters(&self) -> Result<Result<Value, DataError>, StoreError> {
        let options = &self.executor.inner.options;
        let load = || DeploymentData::of_execution(&options.store, &options.secrets, &self.claim);
        let data = self.data.get_or_try_init(load).await?;
        let context = EvaluationContext::default();
        let deadline = tokio::time::Instant::now() + PROVIDER_TIMEOUT;
        match self
            .evaluate_with_retries(data, &self.claim.parameters, &context, deadline)
            .await
        {
            outage @ Err(DataError::Store(StoreError::ProviderUnavailable(_))) => Ok(outage),
            Err(DataError::Store(error)) => Err(error),
            result => Ok(result),
        }
    }

    fn workflow_call(&self, workflow: &DeclaredWorkflow, parameters: &Value, is_resumed: bool) -> OperationCall {
        let claim = &self.claim;
        let id = claim.id.to_string();
        let context = json!({
            "task_id": id, "execution_id": id, "task_name": workflow.function, "workflow_id": claim.workflow,
            "workflow_parameters": claim.parameters, "deployment_id": claim.deployment, "blueprint_id": claim.blueprint,
            "tenant": {"name": claim.tenant}, "execution_creator_username": claim.creator, "is_system_workflow": false,
            "dry_run": claim.is_dry_run, "resume": is_resumed, "wait_after_fail": claim.wait_after_fail,
        });
        let mut fields = object(&context);
        fields.extend(object(&workflow.deployment));
        let package = |key: &str| workflow.package[key].as_str().map(str::to_owned);
        OperationCall {
            context: OperationContext {
                task_id: Some(id.clone()),
                task_name: workflow.function.clone(),
                execution_id: Some(id),
                deployment_id: Some(claim.deployment.to_string()),
                deployment_number: Some(claim.deployment_row_id),
                blueprint_id: Some(claim.blueprint.to_string()),
                tenant: Some(claim.tenant.to_string()),
                fields,
                ..OperationContext::default()
            },
            inputs: object(parameters),
            subject: Subject::Deployment,
            plugin: PluginSpec {
                allowed_uploads: None,
                tenant: claim.tenant.to_string(),
                deployment: claim.deployment.to_string(),
                blueprint: claim.blueprint.to_string(),
                name: workflow.plugin.clone(),
                package_name: package("package_name"),
                package_version: package("package_version"),
                source: package("source"),
                install_arguments: package("install_arguments"),
            },
            token: self.token.clone(),
        }
    }
}

fn object(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}

impl Executor {
    /// Describes the custom workflows whose code would exit with this manager.
    pub fn custom_workflows(&self) -> Vec<String> {
        let mut descriptions: Vec<String> = self.lock_recorders().values().map(WorkflowRecorder::describe).collect();
        descriptions.sort();
        descriptions
    }
}

/// Guard that registers a workflow's recorder. The workflow can write to the database while the guard is held.
struct RecorderRegistration {
    executor: Executor,
    execution: ExecutionId,
}

impl RecorderRegistration {
    fn new(run: &Run, operations: &Tasks) -> Self {
        let recorder = WorkflowRecorder::new(run, operations);
        run.executor.lock_recorders().insert(run.claim.id, recorder);
        Self {
            executor: run.executor.clone(),
            execution: run.claim.id,
        }
    }
}

impl Drop for RecorderRegistration {
    fn drop(&mut self) {
        self.executor.lock_recorders().remove(&self.execution);
    }
}
