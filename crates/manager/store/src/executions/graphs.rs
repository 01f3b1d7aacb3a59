//! Stored task graphs. `steps.rs` records the progress of their tasks.

use conclave_types::{EventRecord, ExecutionId, GraphId, OperationId, OperationState};
use serde_json::Value;
use uuid::Uuid;

use crate::connection::{INSERT_BATCH_SIZE, Transaction};
use crate::executions::execution_ownership::{ClaimedExecution, fence};
use crate::{Masked, Store, StoreError};

/// A stored task graph.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredGraph {
    pub id: GraphId,
    /// The graph's tasks, in order.
    pub operations: Vec<StoredOperation>,
    /// The reason why the graph failed before all of its tasks finished.
    pub failure: Option<String>,
}

/// A task of a stored graph.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredOperation {
    pub id: OperationId,
    /// Display name.
    pub name: String,
    /// The kind of task.
    pub type_name: String,
    pub state: OperationState,
    /// Tasks that must finish before this task is ready.
    pub dependencies: Vec<OperationId>,
    /// All other data of the task.
    pub parameters: Value,
    /// The error message, if the task failed.
    pub failure: Option<String>,
    /// Whether that error is a timeout, or the operation could not run. Version 0.4 does not store this.
    pub is_outcome_unknown: Option<bool>,
}

/// A task's change of state.
#[derive(Debug, Clone, PartialEq)]
pub struct Transition {
    pub operation: OperationId,
    pub state: OperationState,
    pub result: Option<Value>,
    pub error: Option<Value>,
}

/// A node instance's change of state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceChange {
    /// Node instance ID.
    pub id: String,
    pub state: String,
}

/// The result of a check, stored in the system properties of a node instance.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceCheckResult {
    /// Node instance ID.
    pub instance: String,
    /// Where to store the result: a property name, optionally followed by a key within that property.
    pub path: Vec<String>,
    pub value: Value,
}

/// Changes that are committed atomically. A later change to the same task or instance replaces an earlier one.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Progress {
    /// New states of tasks.
    pub transitions: Vec<Transition>,
    /// New tasks that retry earlier ones.
    pub retries: Vec<StoredOperation>,
    /// New states of instances.
    pub instances: Vec<InstanceChange>,
    pub check_results: Vec<InstanceCheckResult>,
    /// Events, in order.
    pub events: Vec<EventRecord>,
}

impl Store {
    /// Returns the execution's graph with this name, if it is stored.
    pub async fn graph_get(&self, execution: ExecutionId, name: &str) -> Result<Option<StoredGraph>, StoreError> {
        let client = self.client().await?;
        let find = "SELECT id, failure FROM tasks_graphs WHERE execution_id = $1 AND name = $2";
        let graph = client.read_opt(find, &[&execution.0, &name]).await?;
        let Some((id, failure)) = graph.map(|row| (row.get::<_, Uuid>(0), row.get(1))) else {
            return Ok(None);
        };
        let sql = "SELECT id, name, type AS type_name, state, dependencies, parameters, error ->> 'message' AS failure,
                coalesce(error ->> 'is_outcome_unknown', error ->> 'is_timeout') = 'true' AS is_outcome_unknown
            FROM operations WHERE tasks_graph_id = $1 ORDER BY position";
        let rows = client.read(sql, &[&id]).await?;
        let operation = |row: tokio_postgres::Row| {
            let dependencies: Vec<Uuid> = row.get("dependencies");
            Ok(from_row! { row => StoredOperation,
                name, type_name, parameters, failure, is_outcome_unknown, id: OperationId(row.get("id")), state:
                state(row.get("state"))?,
                dependencies: dependencies.into_iter().map(OperationId).collect()
            })
        };
        Ok(Some(StoredGraph {
            id: GraphId(id),
            operations: rows.into_iter().map(operation).collect::<Result<_, StoreError>>()?,
            failure,
        }))
    }

    /// Atomically stores a new graph, or the reason why it could not be planned. Repeating the call with the same ID
    /// has no effect.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution; [`StoreError::Conflict`] if the execution has
    /// another graph with this name.
    pub async fn graph_create(
        &self,
        claim: &ClaimedExecution,
        id: GraphId,
        name: &str,
        tasks: impl IntoIterator<Item = Result<StoredOperation, StoreError>>,
        failure: Option<&str>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        if insert_graph(&transaction, claim, id, name, failure).await? {
            let mut tasks = tasks.into_iter();
            let mut total = 0;
            for position_offset in (0..).step_by(INSERT_BATCH_SIZE) {
                let batch = tasks.by_ref().take(INSERT_BATCH_SIZE).collect::<Result<Vec<_>, _>>()?;
                total += insert_operations(&transaction, id, position_offset, &batch).await?;
                if batch.len() < INSERT_BATCH_SIZE {
                    break;
                }
            }
            add_total_operations(&transaction, claim, total).await?;
        }
        transaction.commit().await
    }

    /// Marks a graph as failed, so that none of its tasks run any more.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn graph_fail(
        &self,
        claim: &ClaimedExecution,
        id: GraphId,
        reason: &Masked<String>,
    ) -> Result<(), StoreError> {
        let client = self.writer(claim).await?;
        let sql = "UPDATE tasks_graphs g SET failure = $3 FROM executions e
            WHERE g.id = $1 AND e.id = g.execution_id AND e.owner_epoch = $2";
        let updated = client
            .write(sql, &[&id.0, &claim.owner_epoch, &reason.as_str()])
            .await?;
        match updated {
            0 => Err(StoreError::Fenced(claim.id)),
            _ => Ok(()),
        }
    }
}

pub(crate) fn state(text: &str) -> Result<OperationState, StoreError> {
    text.parse()
        .map_err(|error: conclave_types::UnknownOperationState| StoreError::Internal(error.to_string()))
}

/// Inserts a graph without its tasks. Returns false if it already exists.
pub(crate) async fn insert_graph(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    id: GraphId,
    name: &str,
    failure: Option<&str>,
) -> Result<bool, StoreError> {
    let sql = "INSERT INTO tasks_graphs (id, execution_id, name, failure) VALUES ($1, $2, $3, $4)
        ON CONFLICT (id) DO NOTHING";
    let inserted = transaction.write(sql, &[&id.0, &claim.id.0, &name, &failure]).await?;
    Ok(inserted > 0)
}

/// Stores a check result. A new `status` moves the existing one to `previous_status`.
pub(crate) async fn store_check_result(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    check_result: &InstanceCheckResult,
) -> Result<(), StoreError> {
    let [property, key @ ..] = check_result.path.as_slice() else {
        return Ok(());
    };
    let sql = "UPDATE node_instances SET system_properties = system_properties
            || CASE WHEN $3 = 'status' THEN jsonb_build_object('previous_status', system_properties -> 'status')
                ELSE '{}' END
            || jsonb_build_object($3::text, CASE WHEN $4::text IS NULL THEN $5::jsonb
                ELSE coalesce(nullif(system_properties -> $3, 'null'), '{}')
                    || jsonb_build_object($4::text, $5::jsonb) END)
        WHERE tenant_name = $1 AND id = $2
            AND ($4::text IS NOT NULL OR system_properties -> $3 IS DISTINCT FROM $5::jsonb)";
    transaction
        .write(
            sql,
            &[
                &claim.tenant,
                &check_result.instance,
                property,
                &key.first(),
                &check_result.value,
            ],
        )
        .await?;
    Ok(())
}

/// Increases the execution's total number of operations.
async fn add_total_operations(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    added: i64,
) -> Result<(), StoreError> {
    let sql = "UPDATE executions SET total_operations = total_operations + $2::bigint WHERE id = $1 AND $2::bigint > 0";
    transaction.write(sql, &[&claim.id.0, &added]).await.map(drop)
}

/// Inserts operations, leaving existing ones unchanged. Returns the number of new remote operations, not counting
/// retries. The execution must be locked; see [`fence`].
pub(crate) async fn insert_operations(
    transaction: &Transaction<'_>,
    graph: GraphId,
    first_position: i32,
    tasks: &[StoredOperation],
) -> Result<i64, StoreError> {
    let ids: Vec<Uuid> = tasks.iter().map(|task| task.id.0).collect();
    let names: Vec<&str> = tasks.iter().map(|task| task.name.as_str()).collect();
    let types: Vec<&str> = tasks.iter().map(|task| task.type_name.as_str()).collect();
    let states: Vec<&str> = tasks.iter().map(|task| task.state.as_str()).collect();
    // PostgreSQL cannot unnest an array of arrays with different lengths, so the IDs are passed as JSON.
    let dependencies: Vec<Value> = tasks
        .iter()
        .map(|task| {
            task.dependencies
                .iter()
                .map(|id| Value::String(id.to_string()))
                .collect()
        })
        .collect();
    let parameters: Vec<&Value> = tasks.iter().map(|task| &task.parameters).collect();
    let sql = "WITH inserted AS (
        INSERT INTO operations (tasks_graph_id, position, id, name, type, state, dependencies, parameters)
        SELECT $1, $2::int + r.position, r.id, r.name, r.type, r.state,
            ARRAY(SELECT jsonb_array_elements_text(r.dependencies)::uuid), r.parameters
        FROM unnest($3::uuid[], $4::text[], $5::text[], $6::text[], $7::jsonb[], $8::jsonb[])
            WITH ORDINALITY AS r (id, name, type, state, dependencies, parameters, position)
        ON CONFLICT (id) DO NOTHING RETURNING type, parameters)
        SELECT count(*) FROM inserted WHERE type = 'RemoteWorkflowTask' AND parameters ->> 'retried_task' IS NULL";
    let row = transaction
        .write_one(
            sql,
            &[
                &graph.0,
                &first_position,
                &ids,
                &names,
                &types,
                &states,
                &dependencies,
                &parameters,
            ],
        )
        .await?;
    Ok(row.get(0))
}
