//! Dumps the database table by table, as it was at a single point in time.

use bytes::Bytes;
use conclave_model::TenantName;
use deadpool_postgres::ClientWrapper;
use futures::{Stream, TryStreamExt};

use crate::connection::connection_manager::Object;
use crate::tables::TABLES;
use crate::{SchemaRelease, Store, StoreError};

/// Selects the tables of the manager's schema, with the tables that they reference and their columns.
const SELECT_TABLES: &str = "SELECT t.relname::text, quote_ident(t.relname),
        ARRAY(SELECT DISTINCT p.relname::text FROM pg_constraint k JOIN pg_class p ON p.oid = k.confrelid
            WHERE k.conrelid = t.oid AND k.contype = 'f' AND p.oid <> t.oid),
        ARRAY(SELECT a.attname::text FROM pg_attribute a
            WHERE a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' ORDER BY a.attnum)
    FROM pg_class t WHERE t.relnamespace = quote_ident(current_schema())::regnamespace AND t.relkind IN ('r', 'p')
    ORDER BY t.relname";

/// The name, columns and foreign key targets of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableSchema {
    pub name: String,
    /// Column names, in the order in which they appear in the rows.
    pub columns: Vec<String>,
    /// The table name as a quoted SQL identifier.
    pub(crate) quoted: String,
    /// The tables that this table references through foreign keys.
    pub(crate) parents: Vec<String>,
}

impl TableSchema {
    pub(crate) fn quoted_columns(&self) -> String {
        let quote = |name: &String| format!("\"{}\"", name.replace('"', "\"\""));
        self.columns.iter().map(quote).collect::<Vec<_>>().join(", ")
    }
}

/// A blueprint, deployment or plugin that has resource files.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FileOwner {
    /// `blueprints`, `deployments` or `plugins`.
    pub kind: String,
    pub tenant: TenantName,
    pub id: String,
    /// Row ID, which distinguishes the object from a later one with the same ID. It is 0 for plugins.
    pub row_id: i64,
}

const SELECT_FILE_OWNERS: &str = "SELECT 'blueprints', tenant_name, id, row_id FROM blueprints
    UNION ALL SELECT 'deployments', tenant_name, id, row_id FROM deployments
    UNION ALL SELECT 'plugins', tenant_name, id::text, 0 FROM plugins";

/// Returns all tables of the manager's schema, including those of other applications.
pub(crate) async fn existing_tables(client: &tokio_postgres::Client) -> Result<Vec<TableSchema>, StoreError> {
    let rows = client.query(SELECT_TABLES, &[]).await.map_err(StoreError::from_read)?;
    let table_from_row = |row: &tokio_postgres::Row| TableSchema {
        name: row.get(0),
        quoted: row.get(1),
        parents: row.get(2),
        columns: row.get(3),
    };
    Ok(rows.iter().map(table_from_row).collect())
}

pub(crate) fn is_declared(name: &str) -> bool {
    TABLES.iter().any(|table| table.name == name)
}

/// Returns the tables that a dump contains, each after the tables that it references. Fails if one is missing.
pub(crate) async fn tables(client: &tokio_postgres::Client) -> Result<Vec<TableSchema>, StoreError> {
    let existing = existing_tables(client).await?;
    let is_rolled_back = schema_version(client).await? > SchemaRelease::current().last_migration();
    parents_first(select_tables(existing, is_rolled_back)?)
}

fn select_tables(mut existing: Vec<TableSchema>, is_rolled_back: bool) -> Result<Vec<TableSchema>, StoreError> {
    let in_snapshots = TABLES.iter().filter(|table| table.is_in_snapshots);
    let required: Vec<&str> = in_snapshots.map(|table| table.name).collect();
    let mut missing = required.clone();
    missing.retain(|name| !existing.iter().any(|table| table.name == *name));
    if !missing.is_empty() {
        return Err(StoreError::Illegal(format!(
            "these tables are missing from the manager's schema: {}. Move them back, or restore the database",
            missing.join(", ")
        )));
    }
    // After a rollback, a restore would lose the rows of a newer release's tables together with their parents.
    let is_from_newer_release = |table: &TableSchema| {
        let has_required_parent = table.parents.iter().any(|parent| required.contains(&parent.as_str()));
        is_rolled_back && has_required_parent && !is_declared(&table.name)
    };
    existing.retain(|table| required.contains(&table.name.as_str()) || is_from_newer_release(table));
    Ok(existing)
}

fn parents_first(mut remaining: Vec<TableSchema>) -> Result<Vec<TableSchema>, StoreError> {
    let mut sorted: Vec<TableSchema> = Vec::new();
    while !remaining.is_empty() {
        let is_blocked = |table: &TableSchema| remaining.iter().any(|other| table.parents.contains(&other.name));
        let (blocked, next): (Vec<_>, Vec<_>) = remaining.iter().cloned().partition(is_blocked);
        if next.is_empty() {
            let names: Vec<String> = remaining.into_iter().map(|table| table.name).collect();
            return Err(StoreError::Internal(format!(
                "the tables {} refer to each other",
                names.join(", ")
            )));
        }
        sorted.extend(next);
        remaining = blocked;
    }
    Ok(sorted)
}

async fn file_owners(client: &tokio_postgres::Client) -> Result<Vec<FileOwner>, StoreError> {
    let rows = client
        .query(SELECT_FILE_OWNERS, &[])
        .await
        .map_err(StoreError::from_read)?;
    let owner = |row: &tokio_postgres::Row| FileOwner {
        kind: row.get(0),
        tenant: row.get(1),
        id: row.get(2),
        row_id: row.get(3),
    };
    Ok(rows.iter().map(owner).collect())
}

/// Reads the database as it was when the reader was created, regardless of later changes. Dropping the reader closes
/// its connection.
pub struct DumpReader {
    pub(crate) client: ClientWrapper,
    schema: i32,
    cluster_version: u32,
}

impl Store {
    /// Starts a consistent dump of the database.
    pub async fn database_dump(&self) -> Result<DumpReader, StoreError> {
        // The connection is detached from the pool, so that no other caller gets a connection with an open transaction.
        let client = Object::take(self.pooled_client().await?);
        // The transaction is idle while the snapshot's files are copied.
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
            SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL statement_timeout = 0";
        client.batch_execute(begin).await.map_err(StoreError::from_read)?;
        // The first query fixes the transaction's snapshot.
        let schema = schema_version(&client).await?;
        let finalized = crate::schema::finalized_version(&client).await;
        Ok(DumpReader {
            client,
            schema,
            cluster_version: finalized.map_err(StoreError::from_read)?,
        })
    }

    /// Returns the objects that currently have resource files.
    pub async fn file_owners_list(&self) -> Result<Vec<FileOwner>, StoreError> {
        file_owners(&*self.pooled_client().await?).await
    }
}

/// Returns the version of the latest applied migration.
pub(crate) async fn schema_version(client: &tokio_postgres::Client) -> Result<i32, StoreError> {
    let sql = "SELECT max(version)::integer FROM refinery_schema_history";
    Ok(client.query_one(sql, &[]).await.map_err(StoreError::from_read)?.get(0))
}

impl DumpReader {
    /// Returns the schema version, which increases with each migration.
    pub fn schema(&self) -> i32 {
        self.schema
    }

    /// Returns the finalized cluster version. Every build that supports it can read the rows.
    pub fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    /// Returns all tables except the cluster-specific ones.
    ///
    /// # Errors
    /// Fails if the database cannot be read, or if a table is missing.
    pub async fn tables(&self) -> Result<Vec<TableSchema>, StoreError> {
        tables(&self.client).await
    }

    /// Returns the objects that had resource files at the time of the dump.
    pub async fn file_owners(&self) -> Result<Vec<FileOwner>, StoreError> {
        file_owners(&self.client).await
    }

    /// Streams the rows of a table in PostgreSQL's `COPY` format. Events whose type (`cloudify_event` or
    /// `cloudify_log`) is in `excluded_types` are omitted.
    pub async fn rows(
        &self,
        table: &TableSchema,
        excluded_types: &[&'static str],
    ) -> Result<impl Stream<Item = Result<Bytes, StoreError>> + Send + use<>, StoreError> {
        let mut condition = String::new();
        if table.name == "events" && !excluded_types.is_empty() {
            condition = format!(" WHERE type NOT IN ('{}')", excluded_types.join("', '"));
        }
        let columns = table.quoted_columns();
        let name = &table.quoted;
        let sql = format!("COPY (SELECT {columns} FROM {name}{condition}) TO STDOUT");
        let rows = self.client.copy_out(&sql).await.map_err(StoreError::from_read)?;
        Ok(rows.map_err(StoreError::from_read))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str, parents: &[&str]) -> TableSchema {
        TableSchema {
            name: name.into(),
            columns: Vec::new(),
            quoted: name.into(),
            parents: parents.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn a_dump_needs_every_declared_table_and_omits_unrelated_ones() {
        let in_snapshots = TABLES.iter().filter(|declared| declared.is_in_snapshots);
        let required: Vec<_> = in_snapshots.map(|declared| table(declared.name, &[])).collect();
        for index in 0..required.len() {
            let mut existing = required.clone();
            let removed = existing.remove(index);
            let error = select_tables(existing, false).unwrap_err().to_string();
            assert!(error.contains(&format!(": {}.", removed.name)), "{error}");
        }
        let newer = table("newer", &["tenants"]);
        let mut existing = required.clone();
        existing.extend([newer.clone(), table("invoices", &[]), table("snapshots", &["tenants"])]);
        assert_eq!(select_tables(existing.clone(), false).unwrap(), required);
        assert_eq!(select_tables(existing, true).unwrap()[required.len()..], [newer]);
    }

    #[test]
    fn tables_are_sorted_after_the_tables_they_reference() {
        let tables = vec![
            table("a", &["c", "b"]),
            table("b", &["c", "elsewhere"]),
            table("c", &[]),
        ];
        let sorted = parents_first(tables).unwrap();
        let names: Vec<&str> = sorted.iter().map(|table| table.name.as_str()).collect();
        assert_eq!(names, ["c", "b", "a"]);
        assert!(parents_first(vec![table("a", &["b"]), table("b", &["a"])]).is_err());
    }
}
