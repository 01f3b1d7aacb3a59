//! Task graphs that plugin workflows store. The workflow code reports their progress itself. Operations that it does
//! not store are only counted.

use conclave_types::{EventRecord, GraphId, OperationId, OperationState};
use serde_json::Value;

use crate::executions::events::insert_events;
use crate::executions::execution_ownership::{ClaimedExecution, fence};
use crate::executions::graphs::{insert_operations, state};
use crate::{Masked, Store, StoreError, StoredOperation};

/// The current state of an operation that a plugin workflow has stored.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordedOperation {
    pub graph: GraphId,
    /// The kind of task.
    pub type_name: String,
    pub state: OperationState,
    /// Parameters in the format of Cloudify's workflow library.
    pub parameters: Value,
    pub result: Option<Value>,
    pub error: Option<Value>,
    /// The node of the instance that the task changes or reports on, if any.
    pub node: Option<String>,
}

/// Counts of operations that are not in any stored graph. They are added to the execution's counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnstoredOperationCounts {
    /// Number of new operations.
    pub started: i32,
    /// Number of operations that ended and will not be retried.
    pub ended: i32,
}

impl Store {
    /// Returns an operation from an execution's stored graphs, or `None` if it is not stored.
    pub async fn operation_find(
        &self,
        claim: &ClaimedExecution,
        id: OperationId,
    ) -> Result<Option<RecordedOperation>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT o.tasks_graph_id, o.type AS type_name, o.state, o.parameters, o.result, o.error,
                i.node_id AS node
            FROM operations o JOIN tasks_graphs g ON g.id = o.tasks_graph_id
            LEFT JOIN node_instances i ON i.tenant_name = $3
                AND i.id = o.parameters #>> '{task_kwargs,node_instance_id}'
            WHERE o.id = $1 AND g.execution_id = $2";
        let row = client.read_opt(sql, &[&id.0, &claim.id.0, &claim.tenant]).await?;
        row.map(|row| {
            Ok(from_row! { row => RecordedOperation,
                type_name, parameters, result, error, node,
                graph: GraphId(row.get("tasks_graph_id")), state: state(row.get("state"))?
            })
        })
        .transpose()
    }

    /// Adds a retry to a graph. The `retried` operation becomes `rescheduled`, so it no longer counts as a final
    /// failure.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn retry_create(
        &self,
        claim: &ClaimedExecution,
        graph: GraphId,
        attempt: &StoredOperation,
        retried: Option<OperationId>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let position_sql = "SELECT (SELECT count(*)::int FROM operations WHERE tasks_graph_id = $1) FROM tasks_graphs
            WHERE id = $1 AND execution_id = $2";
        let row = transaction.read_opt(position_sql, &[&graph.0, &claim.id.0]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("Tasks graph", graph))?;
        insert_operations(&transaction, graph, row.get(0), std::slice::from_ref(attempt)).await?;
        let retried = retried.map(|id| id.0);
        let supersede = "WITH superseded AS (
                UPDATE operations SET state = 'rescheduled' WHERE id = $2 AND tasks_graph_id = $3 AND state = 'failed'
                RETURNING type)
            UPDATE executions SET finished_operations = finished_operations - (
                SELECT count(*) FROM superseded WHERE type = 'RemoteWorkflowTask') WHERE id = $1";
        transaction.write(supersede, &[&claim.id.0, &retried, &graph.0]).await?;
        transaction.commit().await
    }

    /// Makes a resumed workflow receive again the results of operations that failed and were not retried. The workflow
    /// process may have died before it handled those failures, and would otherwise skip them.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn failed_operations_redeliver(&self, claim: &ClaimedExecution) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let sql = "WITH unheard AS (
                SELECT o.id, o.state FROM operations o JOIN tasks_graphs g ON g.id = o.tasks_graph_id
                WHERE g.execution_id = $1 AND o.type = 'RemoteWorkflowTask' AND o.state IN ('failed', 'rescheduled')
                    AND o.error ? 'known_exception_type' AND NOT EXISTS (
                        SELECT 1 FROM operations later
                        WHERE later.tasks_graph_id = g.id AND later.parameters ->> 'retried_task' = o.id::text)),
            reopened AS (UPDATE operations o SET state = 'response-sent' FROM unheard WHERE o.id = unheard.id),
            -- The resumed code cannot find an operation that is not part of a stored graph.
            abandoned AS (UPDATE remote_tasks t SET is_cancelled = true
                WHERE execution_id = $1 AND reply IS NULL AND NOT EXISTS (SELECT FROM operations o WHERE o.id = t.id))
            UPDATE executions
            SET finished_operations = finished_operations - (SELECT count(*) FROM unheard WHERE state = 'failed')
            WHERE id = $1";
        transaction.write(sql, &[&claim.id.0]).await?;
        transaction.commit().await
    }

    /// Counts operations that are not stored, and stores their events.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn unstored_operations_commit(
        &self,
        claim: &ClaimedExecution,
        unstored: UnstoredOperationCounts,
        events: &[Masked<EventRecord>],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let sql = "UPDATE executions SET total_operations = total_operations + $2,
                finished_operations = finished_operations + $3
            WHERE id = $1";
        transaction
            .write(sql, &[&claim.id.0, &unstored.started, &unstored.ended])
            .await?;
        insert_events(&transaction, events).await?;
        transaction.commit().await
    }
}
