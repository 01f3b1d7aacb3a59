//! Migrations that build an index without blocking writes. PostgreSQL cannot run them in a transaction.

use tokio_postgres::{Client, Error};

/// A migration whose only statement is `CREATE [UNIQUE] INDEX CONCURRENTLY name ON table ...`.
pub(crate) struct ConcurrentIndex<'a> {
    /// The name of the index, with the schema of its table.
    name: String,
    sql: &'a str,
}

impl<'a> ConcurrentIndex<'a> {
    /// Returns `None` for any other migration. That one runs in a transaction, where PostgreSQL rejects `CONCURRENTLY`.
    pub(crate) fn parse(sql: &'a str) -> Option<Self> {
        let code = sql.lines().filter(|line| !line.trim_start().starts_with("--"));
        let words = code.flat_map(|line| line.split([' ', '\t', '(']));
        let words: Vec<&str> = words.filter(|word| !matches!(*word, "" | "UNIQUE")).take(6).collect();
        let ["CREATE", "INDEX", "CONCURRENTLY", index, "ON", table] = words[..] else {
            return None;
        };
        let name = match table.split_once('.') {
            Some((schema, _)) => format!("{schema}.{index}"),
            None => index.to_owned(),
        };
        Some(Self { name, sql })
    }

    /// Builds the index, after it has removed the index that an interrupted attempt may have left. The caller must
    /// close the connection after an error.
    pub(crate) async fn build(&self, client: &Client) -> Result<(), Error> {
        let index = &self.name;
        tracing::info!(index, "building an index, which waits for all older transactions");
        let setting = client.query_one("SHOW lock_timeout", &[]).await?;
        // The transaction of a snapshot can last for minutes. Waiting for it blocks no other query.
        client.batch_execute("SET lock_timeout = 0").await?;
        let remove = format!("DROP INDEX CONCURRENTLY IF EXISTS {index}");
        client.batch_execute(&remove).await?;
        client.batch_execute(self.sql).await?;
        let restore = "SELECT set_config('lock_timeout', $1, false)";
        client.execute(restore, &[&setting.get::<_, &str>(0)]).await?;
        Ok(())
    }
}
