//! Stores what the workflow code of a plugin reports. Only the workflow's own process may write, and only while the
//! manager that started it owns the execution.

use conclave_executor::{OperationUpdate, WorkflowRecorder};
use conclave_model::{
    CreateGraph, CreateOperation, Execution, ExecutionId, Operation, OperationDefinition, OperationId, OperationState,
    ReportExecutionStatus, TasksGraph, UpdateOperation,
};
use conclave_store::{AgentChange, AgentRow, RemoteTask, StoredOperation};
use serde_json::Value;

use crate::{Error, Result, Session};

impl Session {
    pub fn workflow_recorder(&self) -> Result<WorkflowRecorder> {
        // The status is 400 because clients retry a 403 for a minute.
        let Some((execution, _)) = &self.principal.execution else {
            return Err(Error::bad_request("only a workflow process may write this"));
        };
        let missing = || {
            Error::bad_request(format!(
                "execution {execution} is not a plugin workflow that this manager is running"
            ))
        };
        self.executor.workflow_recorder(*execution).ok_or_else(missing)
    }

    pub async fn graph_create(&self, request: CreateGraph) -> Result<TasksGraph> {
        let operations = request.operations.into_iter();
        let operations: Vec<_> = operations
            .map(|operation| stored(operation.id, operation.definition))
            .collect();
        self.get(
            self.workflow_recorder()?
                .graph_create(&request.name, &operations)
                .await?,
        )
        .await
    }

    pub async fn operation_create(&self, id: OperationId, request: CreateOperation) -> Result<Operation> {
        self.workflow_recorder()?
            .operation_create(request.graph_id, stored(id, request.definition))
            .await?;
        self.get(id).await
    }

    pub async fn operation_update(&self, id: OperationId, request: UpdateOperation) -> Result<()> {
        let UpdateOperation {
            state,
            result,
            exception,
            exception_causes: causes,
        } = request;
        let update = OperationUpdate {
            state,
            exception,
            result,
            causes,
        };
        Ok(self.workflow_recorder()?.operation_update(id, &update).await?)
    }

    /// Handles the report with which a Python agent claims its task. It sends the result in its reply message.
    pub async fn operation_claim(&self, agent: &AgentRow, task: &RemoteTask, request: UpdateOperation) -> Result<()> {
        let hash = &task.offer.token_hash;
        let incarnation = agent.incarnation.as_deref().unwrap_or("python");
        if request.state == Some(OperationState::Started)
            && !self.store.remote_task_take(hash, hash, incarnation).await?
        {
            return Err(Error::conflict(format!("operation {} was cancelled", task.offer.id)));
        }
        let seen = AgentChange {
            is_seen: true,
            ..AgentChange::default()
        };
        Ok(self.store.agent_update(&agent.queue, seen).await?)
    }

    pub async fn execution_status_report(&self, id: ExecutionId, request: ReportExecutionStatus) -> Result<Execution> {
        self.get::<Execution>(id).await?;
        let recorder = self.workflow_recorder()?;
        if self.principal.execution.as_ref().is_some_and(|(own, _)| *own != id) {
            return Err(Error::bad_request("the token belongs to another execution"));
        }
        recorder.status_update(request.status, request.error.as_deref()).await?;
        self.get(id).await
    }
}

fn stored(id: OperationId, mut definition: OperationDefinition) -> StoredOperation {
    let context = definition
        .parameters
        .pointer_mut("/task_kwargs/kwargs/__cloudify_context");
    if let Some(context) = context.and_then(Value::as_object_mut) {
        // Workflow parameters may contain secrets, so they are not stored. Each operation receives them when it runs.
        context.shift_remove("workflow_parameters");
    }
    StoredOperation {
        id,
        name: definition.name,
        type_name: definition.type_name,
        state: definition.state.unwrap_or(OperationState::Pending),
        dependencies: definition.dependencies,
        parameters: definition.parameters,
        failure: None,
        is_outcome_unknown: None,
    }
}
