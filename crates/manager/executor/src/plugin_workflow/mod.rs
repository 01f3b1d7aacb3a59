//! Workflows of plugins: their own code decides what is next, and drives the graph of Cloudify's library.
//!
//! The code runs in a process of this manager (`conclave-operations`). What it stores comes through the REST API and is written by
//! [`WorkflowRecord`]; the operations that it wants to have run are handed over and run here like those of built-in workflows. An operation's
//! outcome is stored before the library hears of it: whoever resumes the workflow is told the same, and decides in the same way.

mod handover;

use std::sync::Arc;
use std::time::Duration;

use conclave_blueprint::functions::EvaluationContext;
use conclave_operations::{HandedOver, OperationCall, OperationContext, Outcome, PluginNeed, Subject, Talk, Word};
use conclave_runtime::Tasks;
use conclave_store::{DeclaredWorkflow, Reader, StoreError};
use conclave_types::{ExecutionId, ExecutionStatus, OperationId};
use conclave_workflow::OperationTask;
use serde_json::{Map, Value, json};
use tokio::sync::{mpsc, oneshot};

use crate::data::{DataError, DeploymentData};
use crate::file_owner;
use crate::handle::Executor;
use crate::run::{Run, STATUS_POLL, Stop};
use crate::services::Services;
use crate::workflow_record::WorkflowRecord;
use handover::Handover;

/// Words on their way between the process and this manager.
const WORDS: usize = 256;
/// The process gets 5 s to clean up, and some more to be gone.
const PROCESS_END: Duration = Duration::from_secs(10);

/// What this manager holds of a running process.
struct Process {
    operations: mpsc::Receiver<HandedOver>,
    words: mpsc::Sender<Word>,
    outcome: oneshot::Receiver<Outcome>,
}

impl Run {
    /// Runs the code of a workflow to its end, and says so where it can't do that itself.
    pub(crate) async fn run_plugin_workflow(&mut self, workflow: &DeclaredWorkflow) -> Result<(), Stop> {
        let (code, operations) = (
            Tasks::new("a workflow's process"),
            Tasks::new("operations of a workflow"),
        );
        let is_resumed = self.claim.resume || self.claim.status != ExecutionStatus::Pending;
        if is_resumed {
            self.patiently(|| self.store().outcomes_reopen(&self.claim)).await?;
        }
        let parameters = self.patiently(|| self.parameters()).await?;
        let parameters = parameters
            .map_err(|fault| Stop::Impossible(format!("failed to evaluate the workflow's parameters: {fault}")))?;
        let _registered = Registered::new(self, &operations);
        let call = self.workflow_call(workflow, &parameters, is_resumed);
        let process = self.start_code(call, &code);
        let ended = self.follow(process, &operations).await;
        match ended {
            // Whoever forces the end of an execution does not wait for that.
            Err(stop) if stop.is_forced() => {
                self.tasks.spawn("end of a workflow", async move {
                    tokio::join!(code.stop(PROCESS_END), operations.stop(PROCESS_END));
                });
                Err(stop)
            }
            ended => {
                tokio::join!(code.stop(PROCESS_END), operations.stop(PROCESS_END));
                match ended? {
                    Some(why) => self.finish(ExecutionStatus::Failed, Some(why)).await,
                    None => Ok(()),
                }
            }
        }
    }

    /// Starts the process; what it is told of itself is in docs/reference/operation-protocol.md#workflow-processes.
    fn start_code(&self, call: OperationCall, code: &Tasks) -> Process {
        let ((handing, operations), (words, hearing)) = (mpsc::channel(WORDS), mpsc::channel(WORDS));
        let (ended, outcome) = oneshot::channel();
        let (runner, stop) = (self.executor.inner.options.runner.clone(), code.shutdown());
        let task = OperationTask {
            function: call.context.task_name.clone(),
            plugin: call.plugin.name.clone(),
            ..OperationTask::default()
        };
        let services = Arc::new(Services::new(
            &self.executor,
            &self.claim,
            OperationId(self.claim.id.0),
            &task,
            Arc::clone(&self.data),
        ));
        let workdirs = self.executor.inner.options.workdirs.clone();
        let owner = file_owner::of_execution(self.store(), &self.claim);
        code.spawn("workflow", async move {
            let talk = Talk {
                operations: handing,
                words: hearing,
            };
            let context = call.context.clone();
            let workflow = runner.run_workflow(call, services.clone(), talk, stop.clone());
            let outcome = workdirs.run(&context, &owner, &*services, &stop, workflow).await;
            // When the run has ended before, nobody asks.
            let _unasked = ended.send(outcome);
        });
        Process {
            operations,
            words,
            outcome,
        }
    }

    /// Waits for the end of the process, runs what it hands over, and tells it when the execution is to end. Answers why the execution has
    /// failed, if the process has not said so itself.
    async fn follow(&mut self, mut process: Process, operations: &Tasks) -> Result<Option<String>, Stop> {
        let handover = Handover::new(self, operations, process.words.clone());
        let mut status = self.claim.status;
        let outcome = loop {
            tokio::select! {
                () = self.stop.requested() => return Err(Stop::Stopping),
                outcome = &mut process.outcome => break outcome,
                Some(operation) = process.operations.recv() => {
                    handover.take(operation);
                    continue;
                }
                () = self.news.notified() => {}
                () = tokio::time::sleep(STATUS_POLL) => {}
            }
            let now = self
                .patiently(|| self.store().execution_status_owned(&self.claim))
                .await?;
            if now == status {
                continue;
            }
            status = now;
            if now.is_end() {
                // The process has said so, and has nothing left to do.
                let _late = tokio::time::timeout(PROCESS_END, &mut process.outcome).await;
                return Ok(None);
            }
            if now.is_cancelling() {
                operations.request_stop();
                // One that does not listen has ended, or is ended by force.
                let _deaf = process.words.try_send(Word::Cancel { cancel: now.as_str() });
                let stop = Stop::Cancelled(now);
                if stop.is_forced() {
                    return Err(stop);
                }
            }
        };
        let status = self
            .patiently(|| self.store().execution_status_owned(&self.claim))
            .await?;
        if status.is_end() {
            return Ok(None);
        }
        Ok(Some(match outcome {
            Ok(Outcome::Failed(error)) => format!("{}: {}", error.type_name, error.message),
            _ => "the workflow process exited without reporting the execution's result".to_owned(),
        }))
    }

    /// The parameters as the code is given them: the record keeps the functions where a secret is in one.
    async fn parameters(&self) -> Result<Result<Value, DataError>, StoreError> {
        let options = &self.executor.inner.options;
        let reader = || Reader {
            tenant: self.claim.tenant.clone(),
            user: self.claim.creator.clone(),
        };
        let load = || DeploymentData::load(&options.store, &options.secrets, reader(), &self.claim.deployment);
        let data = self.data.get_or_try_init(load).await?;
        match data
            .evaluate(&self.claim.parameters, &EvaluationContext::default())
            .await
        {
            Err(DataError::Store(error)) => Err(error),
            value_or_fault => Ok(value_or_fault),
        }
    }

    fn workflow_call(&self, workflow: &DeclaredWorkflow, parameters: &Value, is_resumed: bool) -> OperationCall {
        let claim = &self.claim;
        let id = claim.id.to_string();
        let own = json!({
            "task_id": id, "execution_id": id, "task_name": workflow.function, "workflow_id": claim.workflow,
            "workflow_parameters": claim.parameters, "deployment_id": claim.deployment, "blueprint_id": claim.blueprint,
            "tenant": {"name": claim.tenant}, "execution_creator_username": claim.creator, "is_system_workflow": false,
            "dry_run": claim.is_dry_run, "resume": is_resumed, "wait_after_fail": claim.wait_after_fail,
        });
        let mut fields = object(&own);
        fields.extend(object(&workflow.deployment));
        let package = |key: &str| workflow.package[key].as_str().map(str::to_owned);
        OperationCall {
            context: OperationContext {
                task_id: Some(id.clone()),
                task_name: workflow.function.clone(),
                execution_id: Some(id),
                deployment_id: Some(claim.deployment.clone()),
                deployment_number: Some(claim.deployment_number),
                blueprint_id: Some(claim.blueprint.clone()),
                tenant: Some(claim.tenant.clone()),
                fields,
                ..OperationContext::default()
            },
            inputs: object(parameters),
            subject: Subject::Deployment,
            plugin: PluginNeed {
                tenant: claim.tenant.clone(),
                deployment: claim.deployment.clone(),
                blueprint: claim.blueprint.clone(),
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

/// Lets a workflow write, for as long as it is held.
struct Registered {
    executor: Executor,
    execution: ExecutionId,
}

impl Registered {
    fn new(run: &Run, operations: &Tasks) -> Self {
        let options = &run.executor.inner.options;
        let record = WorkflowRecord::new(
            &options.store,
            &run.claim,
            run.settings(),
            &options.logs,
            &options.me,
            operations,
        );
        run.executor.lock_records().insert(run.claim.id, record);
        Self {
            executor: run.executor.clone(),
            execution: run.claim.id,
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.executor.lock_records().remove(&self.execution);
    }
}
