//! Execution events and logs. They are inserted in batches, and each record is stored only once.

use std::borrow::Borrow;

use conclave_model::{BlueprintId, TenantName};
use conclave_types::{EventKind, EventRecord, ExecutionId};
use serde_json::Value;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::cluster::retention::CUTOFF;
use crate::connection::Transaction;
use crate::users::authority::Bookkeeping;
use crate::{Masked, Store, StoreError, request_transaction};

/// The names of the columns in [`EventColumns`].
pub(crate) const EVENT_COLUMNS: &str = "message_id, execution_id, type, reported_timestamp, event_type, logger, level,
    message, operation, node_name, node_instance_id, source_id, target_id, error_causes, manager_name, agent_name";
/// The subquery that turns [`EventColumns`] into rows.
pub(crate) const EVENT_ROWS: &str = "(SELECT unnest($1::uuid[]), unnest($2::uuid[]), unnest($3::text[]),
    unnest($4::timestamptz[]), unnest($5::text[]), unnest($6::text[]), unnest($7::text[]), unnest($8::text[]),
    unnest($9::text[]), unnest($10::text[]), unnest($11::text[]), unnest($12::text[]), unnest($13::text[]),
    unnest($14::jsonb[]), unnest($15::text[]), unnest($16::text[]))";
/// The number of parameters in [`EVENT_ROWS`].
pub(crate) const EVENT_PARAMETERS: usize = 16;
/// Clause that skips duplicates. It costs a lookup per record, so callers that can retry omit it on the first attempt.
pub(crate) const SKIP_DUPLICATES: &str = "ON CONFLICT (message_id) DO NOTHING";

/// Returns the statement that inserts a batch of records, skipping those whose execution does not exist. The executions
/// are locked against deletion during the insert. The statement avoids a join, for which PostgreSQL would hash the
/// records and then sort them back into order.
fn insert_statement(on_conflict: &str) -> String {
    format!(
        "WITH known AS (SELECT array_agg(id) AS ids, array_agg(tenant_name) AS tenants FROM (
            SELECT id, tenant_name FROM executions
            WHERE id = ANY(ARRAY(SELECT DISTINCT unnest($2::uuid[]))) FOR KEY SHARE) e)
        INSERT INTO events (tenant_name, {EVENT_COLUMNS})
        SELECT (SELECT tenants FROM known)[array_position((SELECT ids FROM known), execution_id)], r.*
        FROM {EVENT_ROWS} AS r ({EVENT_COLUMNS})
        WHERE execution_id = ANY((SELECT ids FROM known)::uuid[]) {on_conflict}"
    )
}

/// A batch of records as one array for each column.
#[derive(Default)]
pub(crate) struct EventColumns<'a> {
    ids: Vec<Uuid>,
    executions: Vec<Uuid>,
    kinds: Vec<&'a str>,
    times: Vec<jiff::Timestamp>,
    event_types: Vec<Option<&'a str>>,
    loggers: Vec<Option<&'a str>>,
    levels: Vec<Option<&'a str>>,
    messages: Vec<String>,
    operations: Vec<Option<&'a str>>,
    nodes: Vec<Option<&'a str>>,
    instances: Vec<Option<&'a str>>,
    sources: Vec<Option<&'a str>>,
    targets: Vec<Option<&'a str>>,
    causes: Vec<Option<&'a Value>>,
    managers: Vec<Option<&'a str>>,
    agents: Vec<Option<&'a str>>,
}

impl<'a> EventColumns<'a> {
    pub(crate) fn new(records: impl IntoIterator<Item = &'a EventRecord>) -> Self {
        let mut columns = Self::default();
        for record in records {
            let (logger, level) = logger(&record.kind).unzip();
            columns.ids.push(record.message_id);
            columns.executions.push(record.execution_id.0);
            columns.kinds.push(kind_name(&record.kind));
            columns.times.push(record.reported_timestamp);
            columns.event_types.push(event_type(&record.kind));
            columns.loggers.push(logger);
            columns.levels.push(level);
            // PostgreSQL's text cannot hold NUL.
            columns.messages.push(record.message.replace('\0', "<NUL>"));
            columns.operations.push(record.operation.as_deref());
            columns.nodes.push(record.node_name.as_deref());
            columns.instances.push(record.node_instance_id.as_deref());
            columns.sources.push(record.source_id.as_deref());
            columns.targets.push(record.target_id.as_deref());
            columns.causes.push(record.error_causes.as_ref());
            columns.managers.push(record.manager_name.as_deref());
            columns.agents.push(record.agent_name.as_deref());
        }
        columns
    }

    pub(crate) fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        vec![
            &self.ids,
            &self.executions,
            &self.kinds,
            &self.times,
            &self.event_types,
            &self.loggers,
            &self.levels,
            &self.messages,
            &self.operations,
            &self.nodes,
            &self.instances,
            &self.sources,
            &self.targets,
            &self.causes,
            &self.managers,
            &self.agents,
        ]
    }
}

pub(crate) async fn insert_events(
    transaction: &Transaction<'_>,
    records: &[impl Borrow<EventRecord> + Sync],
) -> Result<u64, StoreError> {
    if records.is_empty() {
        return Ok(0);
    }
    let columns = EventColumns::new(records.iter().map(Borrow::borrow));
    let sql = insert_statement(SKIP_DUPLICATES);
    transaction.write(&sql, &columns.parameters()).await
}

fn kind_name(kind: &EventKind) -> &'static str {
    match kind {
        EventKind::Event { .. } => "cloudify_event",
        EventKind::Log { .. } => "cloudify_log",
    }
}

fn event_type(kind: &EventKind) -> Option<&str> {
    match kind {
        EventKind::Event { event_type } => Some(event_type),
        EventKind::Log { .. } => None,
    }
}

fn logger(kind: &EventKind) -> Option<(&str, &str)> {
    match kind {
        EventKind::Event { .. } => None,
        EventKind::Log { logger, level } => Some((logger, level)),
    }
}

/// Inserts an already finished execution that represents a change made by the manager itself. If it belongs to a
/// deployment, it is listed with the deployment's other executions, because clients look for it there.
pub(crate) async fn insert_system_execution(
    transaction: &Transaction<'_>,
    id: ExecutionId,
    tenant: &TenantName,
    deployment_row: Option<i64>,
    blueprint: Option<&BlueprintId>,
    workflow: &str,
    creator: i32,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO executions (id, tenant_name, deployment_row_id, blueprint_id, workflow_id, status,
            created_by, started_at, ended_at, is_system_workflow)
        VALUES ($1, $2, $3, $4, $5, 'terminated', $6, now(), now(), $3::bigint IS NULL)";
    transaction
        .write(sql, &[&id.0, &tenant, &deployment_row, &blueprint, &workflow, &creator])
        .await?;
    Ok(())
}

impl Store {
    /// Stores records, skipping duplicates and records whose execution does not exist. Returns the number of records
    /// stored.
    pub async fn events_insert(&self, records: &[Masked<EventRecord>]) -> Result<u64, StoreError> {
        if records.is_empty() {
            return Ok(0);
        }
        let columns = EventColumns::new(records.iter().map(|record| &**record));
        let parameters = columns.parameters();
        let client = self.writer(&Bookkeeping).await?;
        // A duplicate would abort the transaction of a request.
        if !request_transaction::is_active() {
            match client.write(&insert_statement(""), &parameters).await {
                Err(StoreError::Conflict(_)) => {}
                outcome => return outcome,
            }
        }
        client.write(&insert_statement(SKIP_DUPLICATES), &parameters).await
    }

    /// Stores the findings of a blueprint's upload as records of the upload's execution.
    pub async fn upload_log_insert(
        &self,
        uploader: &crate::WritableTenant,
        records: &[Masked<EventRecord>],
    ) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        let mut client = self.writer(uploader).await?;
        let transaction = client.transaction().await?;
        insert_events(&transaction, records).await?;
        transaction.commit().await
    }

    /// Deletes one batch of the records of executions that ended more than `days` days ago. Returns the number of
    /// records deleted. With 0 days, it keeps all records.
    pub async fn events_expire(&self, days: u16) -> Result<u64, StoreError> {
        if days == 0 {
            return Ok(0);
        }
        let sql = format!(
            "DELETE FROM events WHERE storage_id = ANY(ARRAY(
                SELECT v.storage_id FROM events v JOIN executions e ON e.id = v.execution_id
                WHERE v.reported_timestamp < {CUTOFF} AND e.ended_at < {CUTOFF}
                ORDER BY v.reported_timestamp LIMIT 10000 FOR UPDATE OF v SKIP LOCKED))"
        );
        self.writer(&Bookkeeping).await?.write(&sql, &[&i32::from(days)]).await
    }

    /// Returns those of the given executions that exist.
    pub async fn executions_existing(&self, ids: &[ExecutionId]) -> Result<Vec<ExecutionId>, StoreError> {
        let client = self.client().await?;
        let ids: Vec<Uuid> = ids.iter().map(|id| id.0).collect();
        let rows = client
            .read("SELECT id FROM executions WHERE id = ANY($1)", &[&ids])
            .await?;
        Ok(rows.into_iter().map(|row| ExecutionId(row.get(0))).collect())
    }
}
