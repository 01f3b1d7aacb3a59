//! Fits a dump to this database if an upgrade that was never finalized has added tables and columns to its schema.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use crate::snapshots::dump::{schema_version, tables};
use crate::{Store, StoreError, TableRows};

impl Store {
    /// Leaves out what newer migrations have added to a dump, as a node that is rolled back ignores it. Returns the new
    /// schema version and tables. The dump's cluster version must be one that this build supports.
    pub async fn dump_downgrade(&self, schema: i32, dump: Vec<TableRows>) -> Result<(i32, Vec<TableRows>), StoreError> {
        let client = self.pooled_client().await?;
        let own_schema = schema_version(&client).await?;
        if schema <= own_schema {
            return Ok((schema, dump));
        }
        let known = tables(&client).await?;
        let downgrade = |rows: TableRows| {
            let table = known.iter().find(|table| table.name == rows.name)?;
            Some(keep_columns(rows, &table.columns))
        };
        Ok((own_schema, dump.into_iter().filter_map(downgrade).collect()))
    }
}

/// Removes the other columns. In the text format of `COPY`, values contain tabs and line breaks only as escapes.
fn keep_columns(mut table: TableRows, known: &[String]) -> TableRows {
    let is_kept: Vec<bool> = table.columns.iter().map(|column| known.contains(column)).collect();
    let first_kept = is_kept.iter().position(|is_kept| *is_kept);
    let mut column = 0;
    let mut keeps = move |byte: u8| {
        match byte {
            b'\n' => column = 0,
            b'\t' => column += 1,
            _ => {}
        }
        let is_leading_tab = byte == b'\t' && first_kept == Some(column);
        // PostgreSQL rejects a row that has too many values.
        byte == b'\n' || is_kept.get(column) != Some(&false) && !is_leading_tab
    };
    let filter = move |chunk: Bytes| chunk.into_iter().filter(|byte| keeps(*byte)).collect();
    table.rows = table.rows.map_ok(filter).boxed();
    table.columns.retain(|column| known.contains(column));
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn any_column_is_removed_wherever_the_chunks_end() {
        let text = b"1\tone\\tmore\t\\N\n2\t\ttwo\n";
        let cases = [
            ("bc", "one\\tmore\t\\N\n\ttwo\n"),
            ("ac", "1\t\\N\n2\ttwo\n"),
            ("a", "1\n2\n"),
        ];
        let columns = |names: &str| Vec::from_iter(names.chars().map(String::from));
        for (known, expected) in cases {
            for size in 1..text.len() {
                let chunks = text.chunks(size).map(|chunk| Ok(Bytes::from_static(chunk)));
                let table = TableRows {
                    name: "table".into(),
                    columns: columns("abc"),
                    rows: futures::stream::iter(chunks).boxed(),
                };
                let kept = keep_columns(table, &columns(known));
                assert_eq!(kept.columns, columns(known));
                let chunks: Vec<Bytes> = kept.rows.try_collect().await.unwrap();
                assert_eq!(chunks.concat(), expected.as_bytes());
            }
        }
    }
}
