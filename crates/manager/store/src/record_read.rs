//! The whole record as it was at one moment, table by table, for whoever keeps a copy of it.

use bytes::Bytes;
use deadpool_postgres::{ClientWrapper, Object};
use futures::{Stream, TryStreamExt};

use crate::{Store, StoreError};

/// What belongs to this cluster, not to what its users have made: no copy has it, and none replaces it. Events count themselves.
const OF_THE_CLUSTER: [&str; 19] = [
    "audit_log",
    "change_feed",
    "changes",
    "event_counts",
    "identity_providers",
    "installation",
    "log_bundle_parts",
    "log_bundles",
    "login_attempts",
    "maintenance",
    "permission_changes",
    "plugin_states",
    "provider_context",
    "refinery_schema_history",
    "remote_tasks",
    "restoration",
    "settings",
    "snapshots",
    "switches",
];

/// Every other table, with what it refers to.
const TABLES: &str = "SELECT t.relname::text, quote_ident(t.relname),
        ARRAY(SELECT DISTINCT p.relname::text FROM pg_constraint k JOIN pg_class p ON p.oid = k.confrelid
            WHERE k.conrelid = t.oid AND k.contype = 'f' AND p.oid <> t.oid),
        ARRAY(SELECT a.attname::text FROM pg_attribute a
            WHERE a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' ORDER BY a.attnum)
    FROM pg_class t WHERE t.relnamespace = 'public'::regnamespace AND t.relkind = 'r' AND t.relname <> ALL($1) ORDER BY t.relname";

/// A table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableShape {
    /// Its name.
    pub name: String,
    /// Its columns, in the order in which rows have them.
    pub columns: Vec<String>,
    /// The name as SQL has it.
    pub(crate) quoted: String,
    /// The tables whose rows it refers to.
    pub(crate) parents: Vec<String>,
}

impl TableShape {
    pub(crate) fn quoted_columns(&self) -> String {
        let quote = |name: &String| format!("\"{}\"", name.replace('"', "\"\""));
        self.columns.iter().map(quote).collect::<Vec<_>>().join(", ")
    }
}

/// Something that has resource files.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RecordedThing {
    /// `blueprints`, `deployments` or `plugins`.
    pub kind: String,
    /// Its tenant.
    pub tenant: String,
    /// Its id.
    pub id: String,
    /// Tells it from another one that gets the same id later.
    pub number: i64,
}

const THINGS: &str = "SELECT 'blueprints', tenant_name, id, row_id FROM blueprints
    UNION ALL SELECT 'deployments', tenant_name, id, row_id FROM deployments
    UNION ALL SELECT 'plugins', tenant_name, id::text, 0 FROM plugins";

/// The tables that copies are made of, each after those that it refers to.
pub(crate) async fn tables(client: &tokio_postgres::Client) -> Result<Vec<TableShape>, StoreError> {
    let rows = client.query(TABLES, &[&OF_THE_CLUSTER.as_slice()]).await;
    let shape = |row: &tokio_postgres::Row| TableShape {
        name: row.get(0),
        quoted: row.get(1),
        parents: row.get(2),
        columns: row.get(3),
    };
    parents_first(rows.map_err(StoreError::reading)?.iter().map(shape).collect())
}

fn parents_first(mut left: Vec<TableShape>) -> Result<Vec<TableShape>, StoreError> {
    let mut sorted: Vec<TableShape> = Vec::new();
    while !left.is_empty() {
        let waits = |table: &TableShape| left.iter().any(|other| table.parents.contains(&other.name));
        let (wait, next): (Vec<_>, Vec<_>) = left.iter().cloned().partition(waits);
        if next.is_empty() {
            let names: Vec<String> = left.into_iter().map(|table| table.name).collect();
            return Err(StoreError::Internal(format!(
                "the tables {} refer to each other",
                names.join(", ")
            )));
        }
        sorted.extend(next);
        left = wait;
    }
    Ok(sorted)
}

async fn things(client: &tokio_postgres::Client) -> Result<Vec<RecordedThing>, StoreError> {
    let rows = client.query(THINGS, &[]).await.map_err(StoreError::reading)?;
    let thing = |row: &tokio_postgres::Row| RecordedThing {
        kind: row.get(0),
        tenant: row.get(1),
        id: row.get(2),
        number: row.get(3),
    };
    Ok(rows.iter().map(thing).collect())
}

/// Reads the record as it was when this was made, whatever has changed since. Its connection ends with it.
pub struct RecordReader {
    client: ClientWrapper,
    schema: i32,
}

impl Store {
    /// A look at the whole record.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn record_read(&self) -> Result<RecordReader, StoreError> {
        // It leaves the pool: nobody else must get a connection with an open transaction.
        let client = Object::take(self.client().await?.0);
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
        client.batch_execute(begin).await.map_err(StoreError::reading)?;
        // The first query chooses the moment.
        let schema = schema_version(&client).await?;
        Ok(RecordReader { client, schema })
    }

    /// What has resource files now.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn recorded_things(&self) -> Result<Vec<RecordedThing>, StoreError> {
        things(&*self.client().await?).await
    }
}

/// The last migration that the schema has.
pub(crate) async fn schema_version(client: &tokio_postgres::Client) -> Result<i32, StoreError> {
    let sql = "SELECT max(version)::integer FROM refinery_schema_history";
    Ok(client.query_one(sql, &[]).await.map_err(StoreError::reading)?.get(0))
}

impl RecordReader {
    /// The version of the schema: it grows with each change.
    pub fn schema(&self) -> i32 {
        self.schema
    }

    /// All tables, but for those that belong to the cluster.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn tables(&self) -> Result<Vec<TableShape>, StoreError> {
        tables(&self.client).await
    }

    /// What had resource files.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn things(&self) -> Result<Vec<RecordedThing>, StoreError> {
        things(&self.client).await
    }

    /// The rows of a table, as PostgreSQL's COPY writes them. Of events, those of `without` are left out: `cloudify_event`, `cloudify_log`.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn rows(
        &self,
        table: &TableShape,
        without: &[&'static str],
    ) -> Result<impl Stream<Item = Result<Bytes, StoreError>> + Send + use<>, StoreError> {
        let mut condition = String::new();
        if table.name == "events" && !without.is_empty() {
            condition = format!(" WHERE type NOT IN ('{}')", without.join("', '"));
        }
        let (columns, name) = (table.quoted_columns(), &table.quoted);
        let sql = format!("COPY (SELECT {columns} FROM {name}{condition}) TO STDOUT");
        let rows = self.client.copy_out(&sql).await.map_err(StoreError::reading)?;
        Ok(rows.map_err(StoreError::reading))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str, parents: &[&str]) -> TableShape {
        TableShape {
            name: name.into(),
            columns: Vec::new(),
            quoted: name.into(),
            parents: parents.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn rows_come_after_what_they_refer_to() {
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
