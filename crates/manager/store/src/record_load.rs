//! The whole record replaced by a copy, in one transaction: whoever reads sees the old one until then, and a kill leaves it.

use std::collections::HashMap;
use std::pin::pin;

use bytes::Bytes;
use conclave_types::EventRecord;
use futures::stream::BoxStream;
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio_postgres::error::SqlState;

use crate::connection::Transaction;
use crate::record_read::{TableShape, schema_version, tables};
use crate::{SnapshotJob, Store, StoreError};

/// The rows of a table, as [`crate::RecordReader::rows`] gives them.
pub struct TableRows {
    /// The table.
    pub name: String,
    /// Its columns, in the order in which the rows have them.
    pub columns: Vec<String>,
    /// The rows.
    pub rows: BoxStream<'static, std::io::Result<Bytes>>,
}

/// What was under way when the copy was made has ended with that. What waits for its time or turn goes on waiting. No epoch that anybody may
/// still write under comes back.
const SETTLE: &str = "UPDATE executions SET owner = NULL, token_hash = NULL, owner_epoch = owner_epoch + $1 + 1,
        error = CASE WHEN is_ended THEN error ELSE 'it ran while the snapshot was made: `cfy executions resume` goes on with it' END,
        ended_at = CASE WHEN is_ended THEN ended_at ELSE now() END, status = CASE WHEN is_ended THEN status ELSE 'failed' END
    FROM (SELECT id AS of, is_system_workflow OR status IN ('terminated', 'failed', 'cancelled', 'queued', 'scheduled') AS is_ended
        FROM executions) x WHERE x.of = id";
/// The execution that has made the copy is in it.
const FORGET_MAKERS: &str =
    "DELETE FROM executions WHERE is_system_workflow AND workflow_id IN ('create_snapshot', 'restore_snapshot')
    AND status NOT IN ('terminated', 'failed', 'cancelled')";

impl Store {
    /// Replaces the record by a copy that was made at schema version `schema`. The execution of `job` stays, and so does what belongs to the cluster.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] when the copy does not fit, or something runs; [`StoreError::Fenced`]. Nothing has changed then; after
    /// [`StoreError::UnknownOutcome`] all of it or nothing.
    pub async fn record_replace(&self, job: &SnapshotJob, schema: i32, copy: Vec<TableRows>) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let own = schema_version(&client).await?;
        if schema > own {
            return Err(StoreError::Illegal(format!(
                "Cannot restore a newer manager's snapshot on this manager [{schema} > {own}]"
            )));
        }
        let shapes = tables(&client).await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let before = close(&transaction, job, &shapes).await?;
        for table in shapes.iter().rev() {
            let empty = format!("DELETE FROM {}", table.quoted);
            transaction.execute(&empty, &[]).await.map_err(StoreError::writing)?;
        }
        let mut copy: HashMap<String, TableRows> = copy.into_iter().map(|rows| (rows.name.clone(), rows)).collect();
        for table in &shapes {
            if let Some(rows) = copy.remove(&table.name) {
                fill(&transaction, table, rows).await?;
            }
            count_on(&transaction, table).await?;
        }
        if let Some(name) = copy.keys().next() {
            return Err(StoreError::Illegal(format!(
                "the snapshot has a table {name:?}, which this manager does not know"
            )));
        }
        finish(&transaction, job, before).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// The same with the objects of a manager of Cloudify: lines of COPY, each a kind and JSON. The first administrator stays as he is.
    ///
    /// # Errors
    /// As [`Self::record_replace`].
    pub async fn record_import(
        &self,
        job: &SnapshotJob,
        rows: BoxStream<'static, std::io::Result<Bytes>>,
        notes: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let shapes = tables(&client).await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let before = close(&transaction, job, &shapes).await?;
        for table in shapes.iter().rev() {
            let which = if table.name == "users" { "id <> 0" } else { "true" };
            transaction
                .batch_execute(&format!("DELETE FROM {} WHERE {which}", table.quoted))
                .await
                .map_err(StoreError::writing)?;
        }
        let make = "CREATE TEMP TABLE imported (number bigserial, kind text, o jsonb, tenant text GENERATED ALWAYS AS (o ->> 'tenant_name') STORED)";
        transaction.batch_execute(make).await.map_err(StoreError::writing)?;
        let (name, columns) = ("imported".to_owned(), vec!["kind".to_owned(), "o".to_owned()]);
        let table = TableShape {
            name: name.clone(),
            columns: columns.clone(),
            quoted: name.clone(),
            parents: Vec::new(),
        };
        fill(&transaction, &table, TableRows { name, columns, rows }).await?;
        // The classes of faults in data and of broken constraints.
        let unfit = |error: tokio_postgres::Error| match error
            .as_db_error()
            .filter(|said| matches!(said.code().code().get(..2), Some("22" | "23")))
        {
            Some(said) => StoreError::Illegal(format!("the snapshot contains an invalid object: {}", said.message())),
            None => StoreError::writing(error),
        };
        transaction
            .batch_execute(include_str!("record_import.sql"))
            .await
            .map_err(unfit)?;
        finish(&transaction, job, before).await?;
        crate::events::insert_events(&transaction, notes).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}

/// What was there before and is needed after.
struct Before {
    /// The row of the job's execution.
    execution: Value,
    /// The greatest of all executions.
    owner_epoch: i64,
}

/// Lets nobody else write, and makes sure that nothing runs.
async fn close(transaction: &Transaction<'_>, job: &SnapshotJob, shapes: &[TableShape]) -> Result<Before, StoreError> {
    // Whoever logs in notes that in the users' rows; it waits there alone.
    let names = shapes.iter().filter(|table| table.name != "users");
    let names: Vec<&str> = names.map(|table| table.quoted.as_str()).collect();
    let lock = format!("LOCK TABLE {} IN EXCLUSIVE MODE", names.join(", "));
    transaction.batch_execute(&lock).await.map_err(StoreError::reading)?;
    let keep = "SELECT to_jsonb(e), (SELECT max(owner_epoch) FROM executions),
            (SELECT string_agg(a.id::text || ' (' || a.workflow_id || ')', ', ') FROM executions a
                WHERE a.id <> e.id AND a.owner IS NOT NULL AND a.status NOT IN ('terminated', 'failed', 'cancelled', 'queued', 'scheduled'))
        FROM executions e WHERE e.id = $1 AND e.owner_epoch = $2";
    let kept = transaction
        .query_opt(keep, &[&job.execution.0, &job.owner_epoch])
        .await
        .map_err(StoreError::reading)?
        .ok_or(StoreError::Fenced(job.execution))?;
    if let Some(running) = kept.get::<_, Option<String>>(2) {
        return Err(StoreError::Illegal(format!(
            "these executions started during the restore: {running}. Wait for them to finish, or cancel them, and \
             restore the snapshot again"
        )));
    }
    Ok(Before {
        execution: kept.get(0),
        owner_epoch: kept.get(1),
    })
}

async fn fill(transaction: &Transaction<'_>, table: &TableShape, rows: TableRows) -> Result<(), StoreError> {
    if let Some(column) = rows.columns.iter().find(|column| !table.columns.contains(column)) {
        return Err(StoreError::Illegal(format!(
            "the snapshot has a column {column:?} in the table {:?}, which this manager does not know",
            table.name
        )));
    }
    let shape = TableShape {
        columns: rows.columns,
        ..table.clone()
    };
    let sql = format!("COPY {} ({}) FROM STDIN", shape.quoted, shape.quoted_columns());
    let sink = transaction
        .copy_in::<_, Bytes>(&sql)
        .await
        .map_err(StoreError::writing)?;
    let mut sink = pin!(sink);
    let mut rows = rows.rows;
    while let Some(piece) = rows.next().await {
        let piece = piece.map_err(|error| StoreError::Illegal(format!("the snapshot cannot be read: {error}")))?;
        if let Err(error) = sink.feed(piece).await {
            return Err(unfit(transaction, table, error).await);
        }
    }
    match sink.finish().await {
        Ok(_rows) => Ok(()),
        Err(error) => Err(unfit(transaction, table, error).await),
    }
}

/// Rows that the table does not take are the snapshot's fault.
async fn unfit(transaction: &Transaction<'_>, table: &TableShape, error: tokio_postgres::Error) -> StoreError {
    let damaged = |why: &str| {
        StoreError::Illegal(format!(
            "the snapshot's rows of the table {:?} are damaged: {why}",
            table.name
        ))
    };
    if error.as_db_error().is_none()
        && let Err(after) = transaction.batch_execute("SELECT").await
        && after.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION)
    {
        // The server has refused one while more were sent: its words are lost.
        return damaged("a row is invalid");
    }
    match StoreError::writing(error) {
        StoreError::Internal(why) | StoreError::Conflict(why) | StoreError::BadQuery(why) => damaged(&why),
        other => other,
    }
}

/// Numbers that the table gives are those that nothing has had, neither before nor in the copy.
async fn count_on(transaction: &Transaction<'_>, table: &TableShape) -> Result<(), StoreError> {
    let find = "SELECT quote_ident(a.attname), pg_get_serial_sequence($1, a.attname) FROM pg_attribute a
        WHERE a.attrelid = $1::text::regclass AND a.attidentity <> '' AND NOT a.attisdropped";
    let counted = transaction.query(find, &[&table.quoted]).await;
    for row in counted.map_err(StoreError::reading)? {
        let (column, sequence): (String, String) = (row.get(0), row.get(1));
        let count = format!(
            "SELECT setval($1::text::regclass, greatest(nextval($1::text::regclass), 1 + coalesce(max({column}), 0)), false) FROM {}",
            table.quoted
        );
        let counted = transaction.execute(&count, &[&sequence]).await;
        counted.map_err(StoreError::writing)?;
    }
    Ok(())
}

async fn finish(transaction: &Transaction<'_>, job: &SnapshotJob, before: Before) -> Result<(), StoreError> {
    let write = StoreError::writing;
    transaction.execute(FORGET_MAKERS, &[]).await.map_err(write)?;
    transaction
        .execute(SETTLE, &[&before.owner_epoch])
        .await
        .map_err(write)?;
    // They may work for another cluster, and are not to be healed for their silence here.
    let restored = "UPDATE agents SET state = 'restored' WHERE state = 'started'";
    transaction.execute(restored, &[]).await.map_err(write)?;
    // Its tenant may be none of the copy's.
    let keep = "INSERT INTO executions SELECT e.* FROM (SELECT name FROM tenants
            ORDER BY name <> $1::jsonb ->> 'tenant_name', name <> 'default_tenant', name LIMIT 1) t
        CROSS JOIN LATERAL jsonb_populate_record(NULL::executions, $1::jsonb || jsonb_build_object('tenant_name', t.name)) e";
    let kept = transaction.execute(keep, &[&before.execution]).await.map_err(write)?;
    if kept == 0 {
        return Err(StoreError::Illegal("the snapshot has no tenant".into()));
    }
    let made = "UPDATE snapshots SET status = 'failed', error = 'the manager was restored before it was made' WHERE status = 'creating'";
    transaction.execute(made, &[]).await.map_err(write)?;
    let loaded = "UPDATE restoration SET is_loaded = true WHERE execution_id = $1";
    match transaction.execute(loaded, &[&job.execution.0]).await.map_err(write)? {
        0 => Err(StoreError::Fenced(job.execution)),
        _ => Ok(()),
    }
}
