//! Graphs that the code of plugins' workflows has stored: it says itself how far they are. What it does not store is counted.

use conclave_types::{EventRecord, GraphId, OperationId, OperationState};
use serde_json::Value;

use crate::events::insert_events;
use crate::graphs::{insert_operations, state};
use crate::journal::{ClaimedExecution, fence};
use crate::{Store, StoreError, StoredOperation};

/// How far an operation is that the code of a workflow has stored.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordedOperation {
    /// Its graph.
    pub graph: GraphId,
    /// The kind of task.
    pub type_name: String,
    /// Its state.
    pub state: OperationState,
    /// As the library stores them.
    pub parameters: Value,
    /// What it gave.
    pub result: Option<Value>,
    /// What went wrong.
    pub error: Option<Value>,
    /// The node of the instance that it is about, when it changes or reports one.
    pub node: Option<String>,
}

/// Operations that are in no stored graph, as they count for the execution.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unstored {
    /// New ones.
    pub begun: i32,
    /// Ended for good.
    pub ended: i32,
}

impl Store {
    /// An operation of an execution's stored graphs; none when it is not stored.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn operation_find(
        &self,
        claim: &ClaimedExecution,
        id: OperationId,
    ) -> Result<Option<RecordedOperation>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT o.tasks_graph_id, o.type, o.state, o.parameters, o.result, o.error, i.node_id
            FROM operations o JOIN tasks_graphs g ON g.id = o.tasks_graph_id
            LEFT JOIN node_instances i ON i.tenant_name = $3 AND i.id = o.parameters #>> '{task_kwargs,node_instance_id}'
            WHERE o.id = $1 AND g.execution_id = $2";
        let row = client
            .query_opt(sql, &[&id.0, &claim.id.0, &claim.tenant])
            .await
            .map_err(StoreError::reading)?;
        row.map(|row| {
            Ok(RecordedOperation {
                graph: GraphId(row.get(0)),
                type_name: row.get(1),
                state: state(row.get(2))?,
                parameters: row.get(3),
                result: row.get(4),
                error: row.get(5),
                node: row.get(6),
            })
        })
        .transpose()
    }

    /// Adds an attempt to a graph. The one that it follows on has not failed for good.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn retry_create(
        &self,
        claim: &ClaimedExecution,
        graph: GraphId,
        attempt: &StoredOperation,
        retried: Option<OperationId>,
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let place = "SELECT (SELECT count(*)::int FROM operations WHERE tasks_graph_id = id) FROM tasks_graphs
            WHERE id = $1 AND execution_id = $2";
        let row = transaction
            .query_opt(place, &[&graph.0, &claim.id.0])
            .await
            .map_err(StoreError::reading)?;
        let row = row.ok_or_else(|| StoreError::unknown("Tasks graph", graph))?;
        insert_operations(&transaction, graph, row.get(0), std::slice::from_ref(attempt)).await?;
        let retried = retried.map(|id| id.0);
        let supersede = "WITH superseded AS (
                UPDATE operations SET state = 'rescheduled' WHERE id = $2 AND tasks_graph_id = $3 AND state = 'failed' RETURNING type)
            UPDATE executions SET finished_operations = finished_operations - (
                SELECT count(*) FROM superseded WHERE type = 'RemoteWorkflowTask') WHERE id = $1";
        transaction
            .execute(supersede, &[&claim.id.0, &retried, &graph.0])
            .await
            .map_err(StoreError::writing)?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Lets a resumed workflow hear again of operations that have failed and were not retried: its code was perhaps gone before it had decided
    /// what that means, and would pass over them.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn outcomes_reopen(&self, claim: &ClaimedExecution) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let sql = "WITH unheard AS (
                SELECT o.id, o.state FROM operations o JOIN tasks_graphs g ON g.id = o.tasks_graph_id
                WHERE g.execution_id = $1 AND o.type = 'RemoteWorkflowTask' AND o.state IN ('failed', 'rescheduled')
                    AND o.error ? 'known_exception_type' AND NOT EXISTS (
                        SELECT 1 FROM operations later
                        WHERE later.tasks_graph_id = g.id AND later.parameters ->> 'retried_task' = o.id::text)),
            reopened AS (UPDATE operations o SET state = 'response-sent' FROM unheard WHERE o.id = unheard.id)
            UPDATE executions SET finished_operations = finished_operations - (SELECT count(*) FROM unheard WHERE state = 'failed')
            WHERE id = $1";
        transaction
            .execute(sql, &[&claim.id.0])
            .await
            .map_err(StoreError::writing)?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Counts operations that are not stored, and records their events.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn unstored_commit(
        &self,
        claim: &ClaimedExecution,
        unstored: Unstored,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let sql = "UPDATE executions SET total_operations = total_operations + $2, finished_operations = finished_operations + $3
            WHERE id = $1";
        transaction
            .execute(sql, &[&claim.id.0, &unstored.begun, &unstored.ended])
            .await
            .map_err(StoreError::writing)?;
        insert_events(&transaction, events).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}
