//! Restores the database from a dump in one transaction. Readers see the old data until the commit, and a crash leaves
//! the old data intact.

use std::collections::HashMap;
use std::pin::pin;

use bytes::Bytes;
use conclave_types::EventRecord;
use futures::stream::BoxStream;
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio_postgres::error::SqlState;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::executions::execution_states::INACTIVE;
use crate::snapshots::dump::{TableSchema, existing_tables, is_declared, schema_version, tables};
use crate::{EncryptedValueKind, SnapshotJob, Store, StoreError};

/// The rows of a table, in the format of [`crate::DumpReader::rows`].
pub struct TableRows {
    /// Table name.
    pub name: String,
    /// Column names, in the order in which they appear in the rows.
    pub columns: Vec<String>,
    pub rows: BoxStream<'static, std::io::Result<Bytes>>,
}

/// Marks the executions that were running at the time of the dump as failed. Queued and scheduled executions keep
/// waiting. All owner epochs are raised above any epoch that a former owner might still use.
const RESET_EXECUTIONS: &str = concat!(
    "UPDATE executions SET owner = NULL, token_hash = NULL,
        owner_epoch = owner_epoch + $1 + 1, error = CASE WHEN is_ended THEN error ELSE
            'the execution was running when the snapshot was created; continue it with `cfy executions resume`' END,
        ended_at = CASE WHEN is_ended THEN ended_at ELSE now() END,
        status = CASE WHEN is_ended THEN status ELSE 'failed' END
    FROM (SELECT id AS of,
            is_system_workflow OR status IN ",
    inactive!(),
    " AS is_ended
        FROM executions) x WHERE x.of = id"
);
/// Deletes unfinished snapshot executions, because a dump contains the execution that created it.
const DELETE_SNAPSHOT_EXECUTIONS: &str = concat!(
    "DELETE FROM executions WHERE is_system_workflow AND workflow_id IN ('create_snapshot', 'restore_snapshot')
    AND status NOT IN ",
    ended!()
);

impl Store {
    /// Replaces the database contents with a dump that was made at schema version `schema`. The execution of `job` and
    /// the cluster-specific tables are kept. If `known_keys` is given, every encrypted value must have one of them.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] if the dump is incompatible or executions are running; [`StoreError::Fenced`] if another
    /// manager now owns the job. Nothing has changed after these errors. After [`StoreError::UnknownOutcome`], the
    /// restore was applied either completely or not at all.
    pub async fn database_restore(
        &self,
        job: &SnapshotJob,
        schema: i32,
        dump: Vec<TableRows>,
        known_keys: Option<&[Uuid]>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(job).await?;
        let own_schema = schema_version(&client).await?;
        if schema > own_schema {
            return Err(StoreError::Illegal(format!(
                "Cannot restore a newer manager's snapshot on this manager [{schema} > {own_schema}]"
            )));
        }
        let table_schemas = tables(&client).await?;
        let existing = existing_tables(&client).await?;
        let transaction = client.transaction().await?;
        let before = lock_for_restore(&transaction, job, &table_schemas).await?;
        for table in table_schemas.iter().rev() {
            let empty = format!("DELETE FROM {}", table.quoted);
            transaction.execute(&empty, &[]).await.map_err(StoreError::from_write)?;
        }
        let mut dump: HashMap<String, TableRows> = dump.into_iter().map(|rows| (rows.name.clone(), rows)).collect();
        for table in &table_schemas {
            if let Some(rows) = dump.remove(&table.name) {
                copy_rows_in(&transaction, table, rows).await?;
            }
            advance_sequences(&transaction, table).await?;
        }
        // Version 0.4 also dumped the tables of other applications. Those keep their current rows.
        for unrelated in existing.iter().filter(|table| !is_declared(&table.name)) {
            dump.remove(&unrelated.name);
        }
        if let Some(name) = dump.keys().next() {
            return Err(StoreError::Illegal(format!(
                "the snapshot has a table {name:?}, which this manager does not know"
            )));
        }
        if let Some(known_keys) = known_keys {
            reject_unknown_keys(&transaction, &table_schemas, known_keys).await?;
        }
        finish(&transaction, job, before).await?;
        transaction.commit().await
    }

    /// Replaces the database contents with the objects of a Cloudify Manager. `rows` is `COPY` data in which each line
    /// has a kind and a JSON object. The initial administrator is left unchanged.
    ///
    /// # Errors
    /// Fails like [`Self::database_restore`].
    pub async fn database_import_cloudify(
        &self,
        job: &SnapshotJob,
        rows: BoxStream<'static, std::io::Result<Bytes>>,
        notes: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(job).await?;
        let table_schemas = tables(&client).await?;
        let transaction = client.transaction().await?;
        let before = lock_for_restore(&transaction, job, &table_schemas).await?;
        for table in table_schemas.iter().rev() {
            let condition = if table.name == "users" { "id <> 0" } else { "true" };
            transaction
                .batch_execute(&format!("DELETE FROM {} WHERE {condition}", table.quoted))
                .await
                .map_err(StoreError::from_write)?;
        }
        let create_sql = "CREATE TEMP TABLE imported (number bigserial, kind text, o jsonb,
                tenant text GENERATED ALWAYS AS (o ->> 'tenant_name') STORED)";
        transaction
            .batch_execute(create_sql)
            .await
            .map_err(StoreError::from_write)?;
        let name = "imported".to_owned();
        let columns = vec!["kind".to_owned(), "o".to_owned()];
        let table = TableSchema {
            name: name.clone(),
            columns: columns.clone(),
            quoted: name.clone(),
            parents: Vec::new(),
        };
        copy_rows_in(&transaction, &table, TableRows { name, columns, rows }).await?;
        // SQLSTATE class 22 is a data exception, and class 23 is a constraint violation.
        let classify_error = |error: tokio_postgres::Error| match error
            .as_db_error()
            .filter(|db_error| matches!(db_error.code().code().get(..2), Some("22" | "23")))
        {
            Some(db_error) => StoreError::Illegal(format!(
                "the snapshot contains an invalid object: {}",
                db_error.message()
            )),
            None => StoreError::from_write(error),
        };
        transaction
            .batch_execute(include_str!("record_import.sql"))
            .await
            .map_err(classify_error)?;
        finish(&transaction, job, before).await?;
        crate::executions::events::insert_events(&transaction, notes).await?;
        transaction.commit().await
    }
}

/// State from before the restore that is needed afterwards.
struct PreRestoreState {
    /// The row of the job's execution.
    execution: Value,
    /// The highest owner epoch of all executions.
    owner_epoch: i64,
}

/// Locks the tables against other writers and checks that no other execution is running.
async fn lock_for_restore(
    transaction: &Transaction<'_>,
    job: &SnapshotJob,
    table_schemas: &[TableSchema],
) -> Result<PreRestoreState, StoreError> {
    // `users` is not locked, because logins update it. A login only has to wait for its own user's row.
    let names = table_schemas.iter().filter(|table| table.name != "users");
    let names: Vec<&str> = names.map(|table| table.quoted.as_str()).collect();
    let lock = format!(
        "SET LOCAL statement_timeout = 0; LOCK TABLE {} IN EXCLUSIVE MODE",
        names.join(", ")
    );
    transaction.batch_execute(&lock).await.map_err(StoreError::from_read)?;
    let keep = format!(
        "SELECT to_jsonb(e), (SELECT max(owner_epoch) FROM executions),
                (SELECT string_agg(a.id::text || ' (' || a.workflow_id || ')', ', ') FROM executions a
                    WHERE a.id <> e.id AND a.owner IS NOT NULL
                        AND a.status NOT IN {INACTIVE})
            FROM executions e WHERE e.id = $1 AND e.owner_epoch = $2"
    );
    let kept = transaction
        .query_opt(&keep, &[&job.execution.0, &job.owner_epoch])
        .await
        .map_err(StoreError::from_read)?
        .ok_or(StoreError::Fenced(job.execution))?;
    if let Some(running) = kept.get::<_, Option<String>>(2) {
        return Err(StoreError::Illegal(format!(
            "these executions started during the restore: {running}. Wait for them to finish, or cancel them, and \
             restore the snapshot again"
        )));
    }
    Ok(PreRestoreState {
        execution: kept.get(0),
        owner_epoch: kept.get(1),
    })
}

async fn copy_rows_in(transaction: &Transaction<'_>, table: &TableSchema, rows: TableRows) -> Result<(), StoreError> {
    if let Some(column) = rows.columns.iter().find(|column| !table.columns.contains(column)) {
        return Err(StoreError::Illegal(format!(
            "the snapshot has a column {column:?} in the table {:?}, which this manager does not know",
            table.name
        )));
    }
    let dumped_table = TableSchema {
        columns: rows.columns,
        ..table.clone()
    };
    let sql = format!(
        "COPY {} ({}) FROM STDIN",
        dumped_table.quoted,
        dumped_table.quoted_columns()
    );
    let sink = transaction
        .copy_in::<_, Bytes>(&sql)
        .await
        .map_err(StoreError::from_write)?;
    let mut sink = pin!(sink);
    let mut rows = rows.rows;
    while let Some(chunk) = rows.next().await {
        let chunk = chunk.map_err(|error| StoreError::Illegal(format!("the snapshot cannot be read: {error}")))?;
        if let Err(error) = sink.feed(chunk).await {
            return Err(unfit(transaction, table, error).await);
        }
    }
    match sink.finish().await {
        Ok(_rows) => Ok(()),
        Err(error) => Err(unfit(transaction, table, error).await),
    }
}

/// Fails if one of the restored tables has a value that is encrypted with none of `known_keys`.
async fn reject_unknown_keys(
    transaction: &Transaction<'_>,
    restored_tables: &[TableSchema],
    known_keys: &[Uuid],
) -> Result<(), StoreError> {
    let key_ids: Vec<&[u8]> = known_keys.iter().map(|id| id.as_bytes().as_slice()).collect();
    let mut count: i64 = 0;
    for kind in EncryptedValueKind::ALL {
        if restored_tables.iter().any(|table| table.name == kind.table()) {
            let row = transaction
                .read_one(&kind.count_unknown_keys_sql(), &[&key_ids])
                .await?;
            count += row.get::<_, i64>(0);
        }
    }
    if count == 0 {
        return Ok(());
    }
    Err(StoreError::Illegal(format!(
        "this cluster cannot decrypt {count} secret values in the snapshot, because another cluster has encrypted \
         them. Nothing was restored. To restore everything else, pass --force, and then import the secrets with \
         `cfy secrets import`"
    )))
}

/// Classifies a `COPY` error. Rows that the table rejects are reported as a damaged snapshot.
async fn unfit(transaction: &Transaction<'_>, table: &TableSchema, error: tokio_postgres::Error) -> StoreError {
    let damaged = |reason: &str| {
        StoreError::Illegal(format!(
            "the snapshot's rows of the table {:?} are damaged: {reason}",
            table.name
        ))
    };
    if error.as_db_error().is_none()
        && let Err(after) = transaction.batch_execute("SELECT").await
        && after.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION)
    {
        // The server rejected a row while more rows were being sent, and its error message was lost.
        return damaged("a row is invalid");
    }
    match StoreError::from_write(error) {
        StoreError::Internal(reason) | StoreError::Conflict(reason) | StoreError::BadQuery(reason) => damaged(&reason),
        other => other,
    }
}

/// Advances the table's identity sequences past all values that were used before the restore or appear in the dump.
async fn advance_sequences(transaction: &Transaction<'_>, table: &TableSchema) -> Result<(), StoreError> {
    let find = "SELECT quote_ident(a.attname), pg_get_serial_sequence($1, a.attname) FROM pg_attribute a
        WHERE a.attrelid = $1::text::regclass AND a.attidentity <> '' AND NOT a.attisdropped";
    let counted = transaction.query(find, &[&table.quoted]).await;
    for row in counted.map_err(StoreError::from_read)? {
        let column: String = row.get(0);
        let sequence: String = row.get(1);
        let count = format!(
            "SELECT setval($1::text::regclass,
                greatest(nextval($1::text::regclass), 1 + coalesce(max({column}), 0)), false)
            FROM {}",
            table.quoted
        );
        let counted = transaction.execute(&count, &[&sequence]).await;
        counted.map_err(StoreError::from_write)?;
    }
    Ok(())
}

async fn finish(transaction: &Transaction<'_>, job: &SnapshotJob, before: PreRestoreState) -> Result<(), StoreError> {
    let write = StoreError::from_write;
    transaction
        .execute(DELETE_SNAPSHOT_EXECUTIONS, &[])
        .await
        .map_err(write)?;
    transaction
        .execute(RESET_EXECUTIONS, &[&before.owner_epoch])
        .await
        .map_err(write)?;
    // Restored agents may be connected to another cluster, so their missing heartbeats must not trigger healing here.
    let restored = "UPDATE agents SET state = 'restored' WHERE state = 'started'";
    transaction.execute(restored, &[]).await.map_err(write)?;
    // The health that the restored deployments turn out to have is no change for webhooks.
    let health = "DELETE FROM health.deployments;
        INSERT INTO health.deployments SELECT tenant_name, id, 'not_installed', 'not_installed', true FROM deployments";
    transaction.batch_execute(health).await.map_err(write)?;
    // The stored responses describe resources that no longer exist. Only the response to this restore stays true, and
    // it keeps a retry from restoring again.
    let forget_responses = "DELETE FROM requests.idempotency_keys
        WHERE position(convert_to($1::uuid::text, 'UTF8') IN body) = 0";
    transaction
        .execute(forget_responses, &[&job.execution.0])
        .await
        .map_err(write)?;
    // The tenant of the job's execution may not exist in the dump.
    let keep = "INSERT INTO executions SELECT e.* FROM (SELECT name FROM tenants
            ORDER BY name <> $1::jsonb ->> 'tenant_name', name <> 'default_tenant', name LIMIT 1) t
        CROSS JOIN LATERAL jsonb_populate_record(NULL::executions,
            $1::jsonb || jsonb_build_object('tenant_name', t.name)) e";
    let kept = transaction.execute(keep, &[&before.execution]).await.map_err(write)?;
    if kept == 0 {
        return Err(StoreError::Illegal("the snapshot has no tenant".into()));
    }
    let fail_snapshots_sql = "UPDATE snapshots SET status = 'failed',
            error = 'the manager was restored before this snapshot was complete' WHERE status = 'creating'";
    transaction.execute(fail_snapshots_sql, &[]).await.map_err(write)?;
    let loaded = "UPDATE restoration SET is_loaded = true WHERE execution_id = $1";
    match transaction.execute(loaded, &[&job.execution.0]).await.map_err(write)? {
        0 => Err(StoreError::Fenced(job.execution)),
        _ => Ok(()),
    }
}
